"""Entry point of a Slurm batch script: run to the end, across failures and time limits.

SIGUSR1 or SIGUSR2                  checkpoint, then requeue
a signal to the nodes               the same
SIGTERM                             checkpoint if Ray lasts; Slurm decides about a requeue
job/cancel                          checkpoint, then end
the driver or Ray's head dies       start again in the same allocation
actors or links keep failing        the same
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

from workflow.config.loader import read_config
from workflow.errors import (
    BillowError,
    ClusterLost,
    ConfigError,
    DeliberateLoss,
    DeviceFailed,
    NodeLost,
    PayloadLost,
    QuorumError,
)
from workflow.jobs import slurm
from workflow.jobs.allocation import SIMULATION_LOG, Allocation
from workflow.jobs.job import CANCEL, CONFIG, EXIT_CODE
from workflow.jobs.settings import LISTS, SlurmSettings, flag, load_settings
from workflow.jobs.submitted_code import changed_code
from workflow.process.signals import STOPS, WARNINGS
from workflow.state.checkpoint import list_checkpoints
from workflow.state.liveness import ending_kind, read_summary
from workflow.utils.descendants import owning_descendants
from workflow.utils.processes import PYTHON

log = logging.getLogger(__name__)

DONE, BAD_INPUT, FAILED, INTERRUPTED = 0, 2, 3, 130
MAX_FRUITLESS = 3  # consecutive starts that may end without a new checkpoint
STARTS = "job/starts"  # a line per start: the job's ID and the checkpoint that it began with
POLL_S = 0.1
SIGNAL_S = 1.0  # until a signal of Slurm has reached every process of the job
# A run that fails with one of these errors may go on with new processes.
INFRASTRUCTURE = (ClusterLost, DeliberateLoss, DeviceFailed, NodeLost, PayloadLost, QuorumError)


class Supervisor:
    """Runs the driver of one job, or `billow doctor`, and reacts to how it ends."""

    def __init__(self, folder: Path, settings: SlurmSettings, *, doctor: bool) -> None:
        self._folder, self._settings, self._doctor = folder, settings, doctor
        self._config = read_config(folder / CONFIG)
        if "SLURM_JOB_ID" not in os.environ:
            raise ConfigError("Slurm's variables are missing. A container must pass them on.")
        self._job = slurm.SlurmJob(os.environ["SLURM_JOB_ID"], folder)
        self._signals: set[int] = set()
        for number in STOPS:
            signal.signal(number, lambda received, _: self._signals.add(received))

    def run(self) -> int | None:
        """Return the job's exit code, or None if it was requeued."""
        while not self._stopping():
            with (self._folder / STARTS).open("a") as starts:
                starts.write(f"{self._position()}\n")
            if changed := changed_code(self._folder):
                log.warning(
                    "Warning: code has changed since the submission, and runs as it is now: %s",
                    ", ".join(changed),
                )
            code = self._attempt()
            ended = (read_summary(self._folder) or {}).get("status") == "ended"
            if (
                code in (DONE, BAD_INPUT)
                or (ended and code == FAILED)
                or (code is not None and not self._stopping())
            ):
                return code
            if not self._stopping():
                self._require_progress("See the errors above.")
                log.warning("Starting again from the last checkpoint.")
        if self._signals.difference(WARNINGS) or self._cancelled():
            return INTERRUPTED
        self._require_progress("Submit it again with --continue and a longer --time.")
        if self._job.status().state != "RUNNING":  # Slurm is already ending or requeueing it
            return INTERRUPTED
        log.info("Requeueing job %s.", self._job.id)
        try:
            self._job.requeue()
        except ConfigError:
            # A requeue sends SIGTERM to all of the job, and may reach scontrol before it exits.
            time.sleep(SIGNAL_S)
            if signal.SIGTERM not in self._signals:
                raise
        return None

    def _attempt(self) -> int | None:
        """Return the driver's exit code, or None if it or Ray was lost."""
        allocation = Allocation(self._settings, self._config, self._folder)
        with owning_descendants(), closing(allocation):
            try:
                allocation.start_ray(self._stopping)
                log.info("Ray runs at %s on %s.", allocation.address, ", ".join(allocation.nodes))
                code = self._drive(allocation)
            except ClusterLost as e:
                log.error("%s", e)
                return None
            if code == INTERRUPTED and (read_summary(self._folder) or {}).get("status") == "ended":
                code = DONE  # the signal came during the final validation
            return code if self._simulation_succeeded(allocation, code) else FAILED

    def _drive(self, allocation: Allocation) -> int:
        words = [*PYTHON, "-m", "billow", "doctor" if self._doctor else "run"]
        words += [str(self._folder / CONFIG), f"--out={self._folder}"]
        words += [f"--address={allocation.address}"]
        if not self._doctor:
            words += ["--continue", "--plain", *allocation.start_simulation()]
        environment, asked = allocation.driver_environment(), False
        driver = subprocess.Popen(words, stdin=subprocess.DEVNULL, env=environment)
        try:
            while (code := driver.poll()) is None:
                if allocation.signalled:
                    self._signals.add(signal.SIGUSR1)
                if allocation.head_lost():
                    raise ClusterLost("Ray's head was lost.")
                if self._stopping() and not asked:
                    driver.send_signal(signal.SIGUSR1)
                    asked = True
                time.sleep(POLL_S)
        finally:
            driver.kill()
            driver.wait()
        ray_lost = allocation.head_failed or allocation.head_lost()
        if code not in (DONE, BAD_INPUT, FAILED, INTERRUPTED) or (code and ray_lost):
            raise ClusterLost(f"The driver was lost (exit code {code}).")
        if code == FAILED and not self._doctor and self._infrastructure_failed():
            raise ClusterLost("The run failed because of its processes or their links.")
        return code

    def _infrastructure_failed(self) -> bool:
        kind = ending_kind(read_summary(self._folder) or {})
        return kind in {error.__name__ for error in INFRASTRUCTURE}

    def _simulation_succeeded(self, allocation: Allocation, code: int) -> bool:
        """Let a simulation whose stream has ended finish its other output, and report a failure."""
        simulation = allocation.simulation
        ended = code == DONE and (read_summary(self._folder) or {}).get("status") == "ended"
        if simulation is None or not (ended or code == FAILED):
            return True
        while ended and simulation.poll() is None:
            if self._signals.difference(WARNINGS) or self._cancelled():
                log.error("The job was stopped before the simulation had exited.")
                return False
            time.sleep(POLL_S)
        if not simulation.poll():
            return True
        with (self._folder / SIMULATION_LOG).open("rb") as output:
            output.seek(max(0, output.seek(0, os.SEEK_END) - 1000))
            last = output.read().decode(errors="replace")
        log.error("The simulation exited with code %d:\n%s", simulation.returncode, last)
        return False

    def _cancelled(self) -> bool:
        return (self._folder / CANCEL).exists()

    def _stopping(self) -> bool:
        return bool(self._signals) or self._cancelled()

    def _position(self) -> str:
        return " ".join([self._job.id, *(p.name for p in list_checkpoints(self._folder)[:1])])

    def _require_progress(self, advice: str) -> None:
        with suppress(FileNotFoundError):
            starts = (self._folder / STARTS).read_text().splitlines()
            if starts.count(self._position()) >= MAX_FRUITLESS:
                raise ClusterLost(
                    f"The run started {MAX_FRUITLESS} times without a new checkpoint. {advice}"
                )


def main() -> int:
    """Supervise the job and return its exit code."""
    parser = argparse.ArgumentParser(argument_default=argparse.SUPPRESS)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--doctor", action="store_true", default=False)
    for name in slurm.RUNTIME:
        parser.add_argument(flag(name), action="append" if name in LISTS else "store")
    flags = vars(parser.parse_args())
    folder, doctor = flags.pop("folder"), flags.pop("doctor")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s billow job: %(message)s")
    (folder / EXIT_CODE).unlink(missing_ok=True)
    try:
        code = Supervisor(folder, load_settings(None, flags), doctor=doctor).run()
    except BillowError as e:
        log.error("%s", e)
        code = FAILED
    if code is None:
        return INTERRUPTED
    (folder / EXIT_CODE).write_text(f"{code}\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
