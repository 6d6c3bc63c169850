"""Start, monitor and stop the producer and recorder subprocesses.

Each restart generation has a new process and path, so readers never connect to an earlier one.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from workflow.system.process.parent_death import Lifeline
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON

STOP_S = 10.0  # grace period between SIGTERM and SIGKILL


class _EpochProcess:
    """A restartable subprocess. `kind` names its log file."""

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
        command = [*PYTHON, "-m", module, str(self._folder), "--epoch", str(self.epoch)]
        self._lifeline = Lifeline()
        self._process = spawn(
            [*command, *arguments],
            log=self.log,
            lifeline=self._lifeline,
            start_new_session=True,  # Ctrl-C goes to the driver, which stops it cleanly
        )

    def exit_code(self) -> int | None:
        """Return the exit code, the negated signal number if killed, or None while running."""
        return self._process.poll() if self._process else None

    def wait_gone(self, at_most_s: float) -> None:
        """Wait up to `at_most_s` seconds for the process to exit."""
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(at_most_s)

    def last_words(self) -> str:
        """Return the last line of the log, for error messages."""
        try:
            lines = self.log.read_text(errors="replace").strip().splitlines()
        except OSError:
            return ""
        return lines[-1] if lines else ""

    def how_it_ended(self) -> str:
        """Describe the process's failure, or return "" if it is running or succeeded."""
        code = self.exit_code()
        if not code:
            return ""
        how = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
        return f"{how}: {self.last_words()} (log: {self.log.name})"

    def kill(self, number: int = signal.SIGKILL) -> None:
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(number)

    def stop(self, within_s: float = STOP_S) -> None:
        """Send SIGTERM, then SIGKILL if the process has not exited after `within_s` seconds."""
        if self._process is None or self._process.poll() is not None:
            return
        self._process.send_signal(signal.SIGTERM)
        try:
            self._process.wait(within_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


class ProducerProcess(_EpochProcess):
    """A producer process that waits for `readers` readers before its first iteration."""

    kind = "producer"

    def __init__(self, folder: Path, *, engine: str, readers: int) -> None:
        super().__init__(folder)
        self._readers = readers
        self._suffix = "sst" if engine == "sst" else "bp5"

    @property
    def path(self) -> Path:
        """The stream path of the current restart generation."""
        return self._folder / "stream" / f"epoch-{self.epoch}.{self._suffix}"

    def start(self) -> None:
        """Start the next restart generation."""
        self.epoch += 1
        self.path.parent.mkdir(parents=True, exist_ok=True)
        arguments = ["--stream", str(self.path), "--readers", str(self._readers)]
        self._start("workflow.driver.source.producer_main", arguments)


class RecorderProcess(_EpochProcess):
    """Records one restart generation of a stream. See `workflow.driver.source.recorder_main`."""

    def __init__(self, folder: Path, partner: str) -> None:
        super().__init__(folder)
        self._partner = partner
        self.kind = f"recorder-{partner}" if partner else "recorder"

    def start(self, epoch: int, stream: str, wanted: int | None) -> None:
        """Start or restart the recorder; see `Contact.wanted`."""
        self.epoch = epoch
        arguments = ["--stream", stream, "--secondary", self._partner]
        arguments += [] if wanted is None else ["--wanted", str(wanted)]
        self._start("workflow.driver.source.recorder_main", arguments)
