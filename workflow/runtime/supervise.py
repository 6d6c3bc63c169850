"""Processes of one epoch of a run's stream, seen from the run: its producer, its recorder.

Each epoch has a new process and a new path, so that nobody ever finds the one before.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from workflow.streams.ipc.parent_death import PARENT_PID
from workflow.utils.processes import PYTHON, python_environment

STOP_S = 10.0  # a process that was asked to stop and is not gone by then is killed


class _EpochProcess:
    """Started, watched, started anew, stopped; `kind` names its module and its log."""

    kind: str

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self.epoch = 0

    @property
    def log(self) -> Path:
        return self._folder / "logs" / f"{self.kind}-{self.epoch}.log"

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    def _start(self, module: str, arguments: Sequence[str]) -> None:
        self.log.parent.mkdir(parents=True, exist_ok=True)
        command = [*PYTHON, "-m", module, str(self._folder), "--epoch", str(self.epoch)]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C is for the run, which then stops it in order
                env=python_environment() | {PARENT_PID: str(os.getpid())},
            )

    def exit_code(self) -> int | None:
        """None while it runs; negative: the signal that ended it."""
        return self._process.poll() if self._process else None

    def wait_gone(self, at_most_s: float) -> None:
        """Give it a moment to be gone."""
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(at_most_s)

    def last_words(self) -> str:
        """The end of its log, for an error message."""
        try:
            lines = self.log.read_text(errors="replace").strip().splitlines()
        except OSError:
            return ""
        return lines[-1] if lines else ""

    def how_it_ended(self) -> str:
        """In words; nothing while it runs, or after success."""
        code = self.exit_code()
        if not code:
            return ""
        how = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
        return f"{how}: {self.last_words()} (log: {self.log.name})"

    def kill(self, number: int = signal.SIGKILL) -> None:
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(number)

    def stop(self, within_s: float = STOP_S) -> None:
        """Ask for a clean end; insist after a while."""
        if self._process is None or self._process.poll() is not None:
            return
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(within_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


class ProducerProcess(_EpochProcess):
    """A producer. `readers`: how many it waits for before its first iteration."""

    kind = "producer"

    def __init__(self, folder: Path, *, engine: str, readers: int) -> None:
        super().__init__(folder)
        self._readers = readers
        self._suffix = "sst" if engine == "sst" else "bp5"

    @property
    def path(self) -> Path:
        """Where the stream of this epoch is found."""
        return self._folder / "stream" / f"epoch-{self.epoch}.{self._suffix}"

    def start(self) -> None:
        """Start the next epoch."""
        self.epoch += 1
        self.path.parent.mkdir(parents=True, exist_ok=True)
        arguments = ["--stream", str(self.path), "--readers", str(self._readers)]
        self._start("workflow.driver.producer_main", arguments)


class RecorderProcess(_EpochProcess):
    """The recorder of an epoch, of its main stream or of a partner; see
    workflow/driver/recorder_main.py."""

    def __init__(self, folder: Path, partner: str) -> None:
        super().__init__(folder)
        self._partner = partner
        self.kind = f"recorder-{partner}" if partner else "recorder"

    def start(self, epoch: int, stream: str) -> None:
        """Start it, or start it again."""
        self.epoch = epoch
        self._start(
            "workflow.driver.recorder_main", ["--stream", stream, "--partner", self._partner]
        )
