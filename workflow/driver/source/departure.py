"""Decide what a run tells an external simulation about its return."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from workflow.config.loader import Config
from workflow.driver.source.job_context import JobContext
from workflow.driver.source.live_streams import LiveStreams
from workflow.driver.source.simulation_outlook import Outlook
from workflow.streams.sst.run_status import RunNotice

STARTING = RunNotice(returns=True, why="a run is starting")


@contextmanager
def announcing_start(config: Config, *, inline: bool) -> Iterator[None]:
    """Suspend the notice of a run that is over, before the slow imports of a new one.

    It applies again if no run starts in the body.
    """
    live = LiveStreams(config, inline=inline)
    last = live.notice()
    if last is None or last.returns:
        yield
        return
    live.announce(STARTING.why, returns=True)
    try:
        yield
    finally:
        if live.notice() == STARTING:
            live.leave_for_good(last.why)


class Departure:
    """The notices of one run.

    Attributes:
        outlook: What becomes of the simulation, if it outlasts the run.
    """

    def __init__(self, config: Config, folder: Path, *, inline: bool) -> None:
        self._live = LiveStreams(config, inline=inline)
        self._job = JobContext.of_this_process()
        self._run = f"the run in {folder}"
        self.outlook: Outlook | None = None

    def announce_presence(self) -> None:
        """Leave the notice that applies while readers are replaced, and after a kill."""
        self._live.announce(f"{self._run} has yet to connect or to be resumed", returns=True)

    def announce_end(self, status: str, *, signal: str, writer_has_left: bool) -> None:
        """Say whether the run returns, given its status and any signal that has stopped it."""
        outlook = None
        if signal:
            why = f"{self._run} was stopped by {signal} and is to be resumed"
            self._live.announce(why, returns=True)
            outlook = Outlook.AWAITS_RESUME
        elif status == "stopped":
            self._live.announce(f"{self._run} has finished", returns=False)
            outlook = Outlook.GOES_ON
        elif writer_has_left:  # the simulation may continue in another job
            self._live.withdraw_notice()
        elif self._job is None:
            self._live.announce(f"{self._run} has failed", returns=False)
            outlook = Outlook.GOES_ON
        self.outlook = outlook if self._live and not writer_has_left else None
        if self._job is not None and self._job.simulation_lives():
            self.outlook = None if signal else _outlook_in(self._job, status)

    def complete(self, *, has_read: bool, stopping: Callable[[], bool]) -> None:
        """Do what may take long, once the results are saved. A job does that itself."""
        if self._job is not None:
            return
        if self.outlook is Outlook.GOES_ON and not has_read:
            self._live.release_writers()
        self._live.await_admission(stopping)


def _outlook_in(job: JobContext, status: str) -> Outlook:
    """A simulation whose stream has ended may always finish its other output."""
    return Outlook.JOB_STOPS if job.stops_simulation and status != "ended" else Outlook.JOB_WAITS
