"""Entry point of a Slurm batch script: run to the end, across failures and time limits.

SIGUSR1 or SIGUSR2                  checkpoint, then requeue
a signal to the nodes               the same
SIGTERM                             checkpoint if Ray lasts; Slurm decides about a requeue
job/cancel                          checkpoint, then end
the driver or Ray's head dies       start again in the same allocation
actors or links keep failing        the same
the run finishes or fails           let --simulation finish, then end

That simulation also goes on while the driver and Ray start again.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

from workflow.commands.jobs import slurm
from workflow.commands.jobs.allocation import Allocation
from workflow.commands.jobs.job import CANCEL, CONFIG, EXIT_CODE
from workflow.commands.jobs.settings import SlurmSettings, flag, flag_action, load_settings
from workflow.commands.jobs.simulation import Simulation
from workflow.commands.jobs.submitted_code import changed_code
from workflow.config.loader import read_config
from workflow.driver.source.job_context import JobContext
from workflow.driver.source.live_streams import LiveStreams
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
from workflow.state.checkpoint import list_checkpoints
from workflow.state.divergence import describe_divergence
from workflow.state.liveness import read_summary
from workflow.system.backoff import Backoff
from workflow.system.process.descendants import owning_descendants
from workflow.system.process.signals import STOPS, WARNINGS
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON

log = logging.getLogger(__name__)

DONE, BAD_INPUT, FAILED, INTERRUPTED = 0, 2, 3, 130
MAX_FRUITLESS = 3  # consecutive starts that may end without a new checkpoint
FRUITLESS = f"The run started {MAX_FRUITLESS} times without a new checkpoint."
STARTS = "job/starts"  # a line per start: the job's ID and the checkpoint that it began with
POLL_S = 0.1
RELEASE_S = 30.0  # longest interval between searches for a writer that waits for a first reader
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
        self._live = LiveStreams(self._config)
        self._simulation: Simulation | None = None
        self._signals: set[int] = set()
        for number in STOPS:
            signal.signal(number, lambda received, _: self._signals.add(received))

    def run(self) -> int | None:
        """Return the job's exit code, or None if it was requeued."""
        with owning_descendants():
            try:
                code = self._train()
            except (BillowError, OSError) as e:  # such as a failed command of Slurm in a restart
                log.error("%s", e)
                code = FAILED
            if code is not None:
                code = self._finish_simulation(code)
            if self._simulation is not None:
                self._simulation.stop("the job ends")
        try:
            return self._requeue() if code is None else code
        except BillowError:
            self._announce_end()
            raise

    def _train(self) -> int | None:
        """Return the run's exit code, or None if the job has to stop first."""
        while not self._stopping():
            with (self._folder / STARTS).open("a") as starts:
                starts.write(f"{self._position()}\n")
            if changed := changed_code(self._folder):
                log.warning(
                    "Warning: code has changed since the submission, and runs as it is now: %s",
                    ", ".join(changed),
                )
            code = self._attempt()
            if code in (DONE, BAD_INPUT) or (code == FAILED and self._has_ended()):
                return code
            if code == FAILED and self._has_diverged():  # a requeued job would do so again
                return code
            if self._stopping():
                break
            if code is not None:
                return code
            if not self._makes_progress():
                log.error("%s See the errors above.", FRUITLESS)
                return FAILED
            log.warning("Starting again from the last checkpoint.")
        return None

    def _requeue(self) -> int | None:
        """Requeue a job that was warned of its time limit, or else return its exit code."""
        if self._cancelled():
            self._announce_end()
        if self._must_end():
            return INTERRUPTED
        if not self._makes_progress():
            raise ClusterLost(f"{FRUITLESS} Submit it again with --continue and a longer --time.")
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
        with owning_descendants(self._simulation_pids), closing(allocation):
            try:
                allocation.start_ray(self._stopping)
                log.info("Ray runs at %s on %s.", allocation.address, ", ".join(allocation.nodes))
                code = self._drive(allocation)
            except ClusterLost as e:
                log.error("%s", e)
                return None
            finally:  # the end of Ray would kill a reader that waits for admission
                self._live.await_admission(self._cannot_protect_simulation)
        if code == INTERRUPTED and self._has_ended():
            return DONE  # the signal came during the final validation
        return code

    def _drive(self, allocation: Allocation) -> int:
        words = [*PYTHON, "-m", "billow", "doctor" if self._doctor else "run"]
        words += [str(self._folder / CONFIG), f"--out={self._folder}"]
        words += [f"--address={allocation.address}"]
        if not self._doctor:
            words += ["--continue", "--plain", *allocation.prepare_source()]
            self._start_simulation(allocation)
        context = JobContext(
            folder=str(self._folder),
            simulation_started=self._simulation.started if self._simulation else None,
            stops_simulation=self._settings.stop_simulation,
        )
        environment = allocation.driver_environment() | context.environment()
        asked = False
        driver = spawn(words, environment=environment)
        try:
            while (code := driver.poll()) is None:
                if self._simulation is not None:
                    self._simulation.poll()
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
        kind = (read_summary(self._folder) or {}).get("kind")
        return kind in {error.__name__ for error in INFRASTRUCTURE}

    def _start_simulation(self, allocation: Allocation) -> None:
        """Start --simulation, or start it again if it was lost along with the run."""
        if self._settings.simulation and (self._simulation is None or self._simulation.poll()):
            why = f"the run in {self._folder} is starting"
            self._live.expect(self._folder, why, is_running=True, alone=True)
            self._live.reserve_contacts()
            self._simulation = Simulation(allocation, self._folder)

    def _simulation_pids(self) -> list[int]:
        return [self._simulation.pid] if self._simulation else []

    def _cannot_protect_simulation(self) -> bool:
        """Return whether the job has no time left, or is about to end its simulation anyway."""
        return bool(self._signals) or (self._simulation is not None and self._cancelled())

    def _announce_end(self) -> None:
        """Tell the simulation that no run returns, unless the run has said so or seen it leave."""
        notice = self._live.notice()
        if notice is not None and notice.returns and not self._doctor:
            why = f"the job of the run in {self._folder} has no more training to do"
            self._live.dismiss(self._folder, why)

    def _finish_simulation(self, code: int) -> int | None:
        """Let the simulation go on after the run. Return the exit code, or None to requeue."""
        self._announce_end()
        simulation = self._simulation
        if simulation is None:
            if code != DONE and not self._doctor:
                self._live.release_writers()
                self._live.await_admission(self._cannot_protect_simulation)
            return code
        if simulation.poll() is None:
            if self._settings.stop_simulation and not self._has_ended():
                simulation.stop("the training is over and the job has --stop-simulation")
                return code
            log.info("The training is over. Waiting for the simulation to finish.")
        releases = Backoff(1.0, RELEASE_S)
        while simulation.poll() is None:
            if self._must_end():
                log.error("The job was stopped before the simulation had exited.")
                return FAILED if self._has_ended() else code or INTERRUPTED
            if self._stopping() and self._makes_progress() and not self._has_ended():
                return None  # it continues in the next allocation, as it would with training
            if releases.is_due():
                self._announce_end()  # a Writer that has started since then waits for a first run
                self._live.release_writers()
            time.sleep(POLL_S)
        if simulation.poll() == 0:
            return code
        simulation.report_failure()
        return code or FAILED

    def _has_ended(self) -> bool:
        """Return whether the run has reached the end of its data, even if it has diverged."""
        key = "stream_state" if self._has_diverged() else "status"
        return (read_summary(self._folder) or {}).get(key) == "ended"

    def _has_diverged(self) -> bool:
        return bool(describe_divergence(read_summary(self._folder)))

    def _must_end(self) -> bool:
        return bool(self._signals.difference(WARNINGS)) or self._cancelled()

    def _cancelled(self) -> bool:
        return (self._folder / CANCEL).exists()

    def _stopping(self) -> bool:
        return bool(self._signals) or self._cancelled()

    def _position(self) -> str:
        return " ".join([self._job.id, *(p.name for p in list_checkpoints(self._folder)[:1])])

    def _makes_progress(self) -> bool:
        starts: list[str] = []
        with suppress(FileNotFoundError):
            starts = (self._folder / STARTS).read_text().splitlines()
        return starts.count(self._position()) < MAX_FRUITLESS


def main() -> int:
    """Supervise the job and return its exit code."""
    parser = argparse.ArgumentParser(argument_default=argparse.SUPPRESS)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--doctor", action="store_true", default=False)
    for name in slurm.RUNTIME:
        parser.add_argument(flag(name), action=flag_action(name))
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
