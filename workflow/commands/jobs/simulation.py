"""The command of `--simulation`, which outlives Ray and the driver."""

from __future__ import annotations

import logging
import os
import time
from pathlib import Path

from workflow.commands.jobs.allocation import Allocation, end_step
from workflow.driver.source.job_context import SIMULATION_EXIT_CODE, SIMULATION_LOG

log = logging.getLogger(__name__)

SHOWN_BYTES = 1000  # of the output of a simulation that has failed


class Simulation:
    """Starts the command in an allocation, and tells the driver when it has exited.

    Attributes:
        started: The Unix time of its start.
        pid: That of its srun.
    """

    def __init__(self, allocation: Allocation, folder: Path) -> None:
        self._folder = folder
        (folder / SIMULATION_EXIT_CODE).unlink(missing_ok=True)
        self.started = time.time()
        self._process = allocation.start_command()
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Return its exit code, or None while it runs."""
        if self._process.returncode is None and self._process.poll() is not None:
            (self._folder / SIMULATION_EXIT_CODE).write_text(f"{self._process.returncode}\n")
        return self._process.returncode

    def stop(self, why: str) -> None:
        """End it, if it still runs."""
        if self.poll() is None:
            log.warning("Stopping the simulation, as %s.", why)
            self._process.terminate()
            end_step(self._process)

    def report_failure(self) -> None:
        """Log its exit code and its last output."""
        with (self._folder / SIMULATION_LOG).open("rb") as output:
            output.seek(max(0, output.seek(0, os.SEEK_END) - SHOWN_BYTES))
            last = output.read().decode(errors="replace")
        log.error("The simulation exited with code %d:\n%s", self._process.returncode, last)
