"""Start the processes of a run's loggers, and report their trouble."""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import subprocess
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow.config.loader import Config
from workflow.data import plugins
from workflow.data.arrays.digests import digest_of
from workflow.errors import ConfigError
from workflow.monitor.loggers.progress import FOLDER, LoggerProgress
from workflow.state.file_times import SECOND_NS
from workflow.state.journal import Journal, encode, run_file
from workflow.system.commands import billow_command
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON

log = logging.getLogger(__name__)

CHECK_S = 2.0
BEHIND_S = 60.0  # after which a logger that has not caught up is reported
FINISH_S = 20.0  # for which the end of a run waits for its loggers


def check_loggers(config: Config) -> None:
    """Raise ConfigError if a logger cannot be imported. Only dataclasses are constructed."""
    for i, spec in enumerate(config.loggers):
        where = f"loggers.{i}"
        plugins.Call.of(spec, where)
        kind = plugins.load(spec["use"], f"{where}.use")
        if isinstance(kind, type) and not callable(getattr(kind, "log", None)):
            raise ConfigError(f"{where}: {spec['use']} has no method log(step, metrics).")
        if dataclasses.is_dataclass(kind):
            plugins.build(spec, where)


class LoggerProcess:
    """One logger's process."""

    def __init__(self, spec: Mapping[str, Any], name: str, folder: Path, config: Any) -> None:
        self._use, self._folder = spec["use"], folder
        self._file, self._log = folder / FOLDER / f"{name}.json", folder / FOLDER / f"{name}.log"
        self._reported: set[str] = set()
        self._earlier_ns = _backdate(self._file)
        self._goal = 0, time.monotonic()  # a size of the journal, and when it was reached
        self._process = spawn(
            [*PYTHON, "-m", "workflow.monitor.loggers.follower", run_file(folder), self._file],
            log=self._log,
            stdin=subprocess.PIPE,
            start_new_session=True,  # so that Ctrl-C does not cost it the last steps
        )
        self._sending = self._send(json.dumps({"logger": spec, "config": config}).encode() + b"\n")

    def check(self) -> None:
        """Report errors, a crash or a backlog, each once."""
        progress = self._progress()
        if progress.error:
            self._report("failed", f"{progress.error}; the call is repeated, and training goes on")
        if code := self._process.poll():
            self._report("lost", f"its process ended with code {code}; {_position(progress)}")
        elif progress.offset >= self._goal[0]:
            self._goal = self._size(), time.monotonic()
        elif code is None and time.monotonic() > self._goal[1] + BEHIND_S:
            self._report("slow", f"it is more than {BEHIND_S:g} s behind; {_position(progress)}")

    def end(self, summary: Mapping[str, Any] | None) -> None:
        """Tell the logger that the run is over."""
        line = encode({"summary": summary, "size": self._size()}) if summary else b""
        self._sending = self._send(line, after=self._sending)

    def wait(self, until: float) -> None:
        """Wait until a `time.monotonic`, and leave the logger running if it needs longer."""
        try:
            self._process.wait(max(0.0, until - time.monotonic()))
        except subprocess.TimeoutExpired:
            why = f"{_position(self._progress())}, and goes on as process "
            self._report("unfinished", f"{why}{self._process.pid}")
            threading.Thread(target=self._process.wait, daemon=True).start()
        self.check()
        if self._process.poll() is not None and not self._progress().finished:
            command = billow_command("run", "--resume", self._folder)
            self._report("incomplete", f"it lacks a part of the run, which `{command}` sends")

    def _send(self, line: bytes, after: threading.Thread | None = None) -> threading.Thread:
        def write() -> None:
            pipe = self._process.stdin
            assert pipe is not None
            if after is not None:
                after.join()
            with suppress(OSError):
                pipe.write(line)
                pipe.flush()
            with suppress(OSError):
                if after is not None:
                    pipe.close()

        thread = threading.Thread(target=write, daemon=True)  # the pipe may be full
        thread.start()
        return thread

    def _progress(self) -> LoggerProgress:
        with suppress(OSError):
            if self._file.stat().st_mtime_ns != self._earlier_ns:  # not of an earlier start
                return LoggerProgress.read(self._file)
        return LoggerProgress()

    def _size(self) -> int:
        journal = run_file(self._folder)
        return journal.stat().st_size if journal.exists() else 0

    def _report(self, what: str, why: str) -> None:
        if what not in self._reported:
            self._reported.add(what)
            log.warning("Logger %s: %s. See %s.", self._use, why, self._log)
            with Journal(run_file(self._folder).with_name("loggers.jsonl"), "loggers") as journal:
                journal.write(f"logger/{what}", logger=self._use, why=why)


def _backdate(file: Path) -> int | None:
    """Give a file a time [ns] that no later write can get, and return it. None without the file."""
    try:
        about = file.stat()
        with suppress(PermissionError):  # of another user
            os.utime(file, ns=(about.st_atime_ns, about.st_mtime_ns - SECOND_NS))
        return file.stat().st_mtime_ns
    except OSError:
        return None


def _position(progress: LoggerProgress) -> str:
    return "it has no steps yet" if progress.step < 0 else f"it is at step {progress.step}"


class Loggers:
    """The loggers of a run or, with `unfinished`, those that lack a part of it.

    They start with the first `turn`. By then the journal says which steps a resume has undone.
    """

    def __init__(self, config: Config, folder: Path, *, unfinished: bool = False) -> None:
        self._folder = folder
        self._config = config.model_dump(mode="json") if config.loggers else {}
        self._waiting: dict[str, Mapping[str, Any]] = {}  # by name
        self._processes: list[LoggerProcess] = []
        self._checked_at = time.monotonic()
        for i, spec in enumerate(config.loggers):
            # A logger with other settings is another tracked run.
            label = json.dumps([spec, config.loggers[:i].count(spec)], sort_keys=True)
            name = f"{spec['use'].rpartition(':')[2]}-{digest_of({}, label=label)[:8]}"
            if not (unfinished and LoggerProgress.read(folder / FOLDER / f"{name}.json").finished):
                self._waiting[name] = spec

    def _start(self) -> None:
        for name, spec in self._waiting.items():
            try:
                self._processes.append(LoggerProcess(spec, name, self._folder, self._config))
            except OSError as e:
                log.warning("Logger %s cannot be started: %s", spec["use"], e)
        self._waiting.clear()

    def turn(self) -> None:
        """Check the loggers now and then."""
        if self._waiting:
            self._start()
        if self._processes and time.monotonic() > self._checked_at + CHECK_S:
            self._checked_at = time.monotonic()
            for process in self._processes:
                process.check()

    def close(self, summary: Mapping[str, Any] | None) -> None:
        """Pass on the summary, if there is one, and give the loggers some time to finish."""
        self._start()
        until = time.monotonic() + FINISH_S
        for process in self._processes:
            process.end(summary)
        for process in self._processes:
            process.wait(until)
