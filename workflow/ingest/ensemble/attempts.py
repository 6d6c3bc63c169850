"""One execution of a member, in its own process or in that of its feed."""

from __future__ import annotations

import json
import logging
import os
import shutil
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from workflow.config.source import SourceConfig
from workflow.data.types import Hosting, StreamState
from workflow.errors import BillowError, NodeLost, sanitise_text
from workflow.ingest.ensemble import member_main
from workflow.ingest.ensemble.design import MemberSpec
from workflow.ingest.ensemble.feeds import SCAN_S, Feed, MakeFeed, OpenFeed, Output
from workflow.ingest.ensemble.joined_feed import JoinedFeed, Secondary, finished_feed
from workflow.ingest.ensemble.live_feed import LiveFeed
from workflow.ingest.ensemble.members import fill_in, producer_spec
from workflow.ingest.ensemble.used_records import UsedRecords
from workflow.runtime.ray_private import fork_server
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import detect_engine
from workflow.streams.sst.access import permissions
from workflow.streams.sst.contact import read_contact
from workflow.streams.sst.step_range import StepRange
from workflow.streams.writers.arrays import ENGINE_PARAMETERS, OUTPUT, PARAMETERS
from workflow.system.backoff import SEARCH_S, Backoff
from workflow.system.output_timer import Pace
from workflow.system.process.control_groups import usable_cores
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, python_environment, user_environment

log = logging.getLogger(__name__)

EXIT_S = 2.0  # time for a member to exit after SIGTERM, or after its stream broke
LOOK_S = 1.0  # the longest pause between looks for a member's stream
DRAIN_S = 10.0  # time for the end of a stream to arrive after its writer exited
NOT_INHERITED = ("Queue", "Rendezvous", "Reserve")  # SST parameters that could lose outputs
# Leads a member's process group, and ends the group if the owner of its input dies.
GUARD = ("/bin/sh", "-c", "trap '' TERM; read _; kill -TERM 0; sleep 2; kill -KILL 0")


class Attempt(ABC):
    """A running member. The methods with a default matter only if it is a command."""

    done = False
    pid: int | None

    def unstarted_s(self) -> float:
        """Return for how long its command has run without any output to read, or 0."""
        return 0.0

    def is_streaming(self) -> bool:
        """Return whether its command waits for its outputs to be read."""
        return False

    def restart_timeout(self) -> None:  # noqa: B027
        """Restart the timeout for its next output."""

    def last_line(self) -> str:
        """Return the last line of its log, or ""."""
        return ""

    def connect(self) -> None:  # noqa: B027
        """Open its live stream before its turn, if there is one yet."""

    def final_pace(self) -> Pace | None:
        """Return the pace that its process has left beside its stream, if any."""
        return None

    @abstractmethod
    def poll(self) -> Output | None:
        """Return its next output or None. A failure raises BillowError."""

    @abstractmethod
    def close(self) -> None: ...


class FeedAttempt(Attempt):
    """A member that its feed computes, or reads from finished files."""

    def __init__(self, feed: Feed) -> None:
        self._feed = feed
        self.pid = feed.pid

    def poll(self) -> Output | None:
        output = self._feed.poll()
        state = self._feed.state() if output is None else StreamState.RUNNING
        if state is StreamState.PRODUCER_LOST:
            raise NodeLost("its files are incomplete")
        self.done = state is StreamState.ENDED
        return output

    def close(self) -> None:
        self._feed.close()


class ProcessAttempt(Attempt):
    """Runs a member in an empty folder, and reads its live stream or, afterwards, its files."""

    def __init__(
        self,
        source: SourceConfig,
        member: MemberSpec,
        attempt: int,
        run: Path,
        open_feed: OpenFeed,
        records: UsedRecords | None = None,
    ) -> None:
        assert source.ensemble is not None
        self._ensemble = source.ensemble
        self._name = f"member-{member.index}"
        has_only_stream = source.producer is not None and self._ensemble.output is None
        members = run / "stream" / "members" if has_only_stream else run / "members"
        self._folder = members / f"{member.index}-{attempt}"
        self._log = run / "logs" / f"{self._name}-{attempt}.log"
        self._output = self._folder / (self._ensemble.output or "output.sst")
        self._secondary = source.secondary_streams
        self._open_s = source.stream.open_timeout_s
        self._layout = source.layout
        self._records = records
        self._network = {
            k: v for k, v in source.stream.parameters.items() if not k.startswith(NOT_INHERITED)
        }
        self._open_feed = partial(open_feed, member.index)
        self._feed: Feed | None = None
        self._waiting_since: float | None = None
        self._exited_at: float | None = None
        self._looks = Backoff(SCAN_S, LOOK_S)  # at the expected stream
        self._searches = Backoff(SCAN_S, SEARCH_S)  # for one of another name
        self._began = time.monotonic()
        shutil.rmtree(self._folder, ignore_errors=True)  # from before a resume
        is_live = self._output.suffix == ".sst"  # the member may be any ADIOS2 program
        self._folder.mkdir(permissions(0o777) if is_live else 0o777, parents=True)
        self._guard = spawn(GUARD, stdin=subprocess.PIPE, process_group=0)
        try:
            self._process = self._start(source, member, attempt)
        except OSError as e:
            self._kill_group()
            raise NodeLost(f"Member {member.index} cannot be started: {e}.") from e
        self.pid = self._process.pid

    def _start(
        self, source: SourceConfig, member: MemberSpec, attempt: int
    ) -> subprocess.Popen[bytes]:
        values = {"member": member.index, "seed": member.seed, "attempt": attempt}
        environment = {f"BILLOW_{name.upper()}": str(value) for name, value in values.items()} | {
            OUTPUT: str(self._output),
            PARAMETERS: json.dumps(member.parameters),
            ENGINE_PARAMETERS: json.dumps(self._network),
        }
        command = fill_in(
            [*self._ensemble.launcher, *(self._ensemble.command or ())],
            {**values, "output": self._output, **member.parameters},
        )
        inherited = python_environment() if source.producer else user_environment()
        if source.producer is not None:
            spec = producer_spec(source.producer, member)
            arguments = [json.dumps(spec), str(member.seed), self._hosting(spec).value]
            forking, variables = fork_server.member_launcher(source)
            command += [*forking, *PYTHON, member_main.__file__, *arguments]
            inherited |= variables
            inherited.pop("RAY_RAYLET_PID", None)  # the launcher would take that for its parent
        return spawn(
            command,
            environment=inherited | environment,
            log=self._log,
            cwd=None if source.producer else self._folder,
            process_group=self._guard.pid,
        )

    def _hosting(self, producer: Mapping[str, Any]) -> Hosting:
        """Ranks get processes of their own unless they would share a single core."""
        is_local = not self._ensemble.launcher and producer.get("hosts", 1) == 1
        cores = usable_cores() / self._ensemble.concurrency
        return Hosting.INLINE if is_local and cores <= 1 else Hosting.PROCESSES

    def unstarted_s(self) -> float:
        return time.monotonic() - self._began if self._feed is None else 0.0

    def is_streaming(self) -> bool:
        return self._feed is not None and self._process.poll() is None

    def restart_timeout(self) -> None:
        self._waiting_since = None

    def last_line(self) -> str:
        with suppress(OSError, IndexError), self._log.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 2000))
            return sanitise_text(file.read().decode(errors="replace").strip().splitlines()[-1])
        return ""

    def connect(self) -> None:
        if self._feed is None and self._process.poll() is None:
            with suppress(BillowError):  # `poll` meets it again, and reports it
                make = self._find(exited=False)
                self._feed = None if make is None else self._open_feed(make)

    def final_pace(self) -> Pace | None:
        return StepRange(self._output).stored_pace() if self._output.suffix == ".sst" else None

    def poll(self) -> Output | None:
        try:
            output = self._read()
        except BillowError as e:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(EXIT_S)  # its own error explains more than the reader's
            raise NodeLost(self._explain(str(e))) from e
        now = time.monotonic()
        limit_s = self._ensemble.timeout_s
        if output is not None or self.done:
            self._waiting_since = self._exited_at = None
            return output
        self._waiting_since = self._waiting_since or now
        empty_until = now if self._feed is None else self._feed.empty_at
        if limit_s is not None and empty_until - self._waiting_since > limit_s:
            raise NodeLost(self._explain(f"no output for {limit_s:g} s (ensemble.timeout_s)"))
        return None

    def _read(self) -> Output | None:
        code = self._process.poll()
        if code:
            raise NodeLost("it failed")
        if self._feed is None:
            make = self._find(exited=code == 0)
            if make is None:
                return None
            self._feed = self._open_feed(make)
        output = self._feed.poll()
        if output is not None:
            return output
        state = self._feed.state()
        silent_s = 0.0
        if code == 0:
            self._exited_at = self._exited_at or time.monotonic()
            self.done = state is StreamState.ENDED
            silent_s = self._feed.empty_at - self._exited_at
        if state is StreamState.PRODUCER_LOST or (not self.done and silent_s > DRAIN_S):
            raise NodeLost("it did not close its output")
        return None

    def _find(self, *, exited: bool) -> MakeFeed | None:
        """Return how to read the member's output, once it has any."""
        named = self._ensemble.output is not None
        if exited:
            path = self._output if named else self._folder
            engine = detect_engine(path)
            if engine == "sst" or not existing_files(path, engine):
                raise NodeLost(f"it wrote nothing to {path}; check source.ensemble.output")
            files = [path, *(self._folder / other.contact for other in self._secondary.values())]
            return partial(finished_feed, files, name=self._name, layout=self._layout)
        if self._output.suffix != ".sst" or not self._looks.is_due():
            return None
        path = self._output
        if not named and self._searches.is_due():
            path = min(self._folder.rglob("*.sst"), default=path)
        contact, _ = read_contact(path)
        if contact is None:
            return None
        options: dict[str, Any] = {
            "name": self._name,
            "parameters": self._network,
            "deadline_s": self._open_s,
        }
        wanted: dict[str, Any] = {"layout": self._layout, "records": self._records}
        main = partial(LiveFeed, path, contact=contact, **wanted, **options)
        secondaries = [
            Secondary(
                path=self._folder / other.contact,
                window=other.window,
                follows=True,
                options=options | {"parameters": other.parameters or self._network},
            )
            for other in self._secondary.values()
        ]
        return partial(JoinedFeed, main, secondaries) if secondaries else main

    def _explain(self, why: str) -> str:
        if code := self._process.poll():
            why = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
            why = ": ".join(filter(None, [why, self.last_line()]))
        return sanitise_text(f"{why} (log: {self._log.name})")

    def close(self) -> None:
        """End the member and its children, and delete its folder unless files are to be kept."""
        if self._process.poll() is None:
            os.killpg(self._guard.pid, signal.SIGTERM)  # lets a launcher cancel its remote job
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(EXIT_S)
        self._kill_group()
        self._process.kill()  # it may have left the group
        self._process.wait()
        if self._feed is not None:
            self._feed.close()
        if not self._ensemble.keep_files:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _kill_group(self) -> None:
        os.killpg(self._guard.pid, signal.SIGKILL)
        self._guard.communicate()
