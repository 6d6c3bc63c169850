"""Decide what a run tells an external simulation about its return."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from workflow.config.loader import Config
from workflow.driver.source.job_context import JobContext
from workflow.driver.source.live_streams import LiveStreams
from workflow.driver.source.simulation_outlook import Outlook
from workflow.streams.sst.contact import Contact, read_contact

STARTING = "a run is starting"
CHECK_S = 1.0  # between looks at the note, which another run or a new simulation may replace


@contextmanager
def announcing_start(config: Config, *, inline: bool) -> Iterator[None]:
    """Let the simulation wait during the slow imports of a run. Undo that if none starts."""
    live = LiveStreams(config, inline=inline)
    last = live.notice()
    if last is not None and last.returns:
        yield
        return
    live.expect(None, STARTING, is_running=True)
    try:
        yield
    finally:
        notice = live.notice()
        if notice is not None and notice.why == STARTING:
            if last is None:
                live.await_first_run()
            else:
                live.leave_for_good(None, last.why)


class Departure:
    """The notices of one run.

    Attributes:
        outlook: What becomes of the simulation, if it outlasts the run.
    """

    def __init__(self, config: Config, folder: Path, *, inline: bool) -> None:
        self._live = LiveStreams(config, inline=inline)
        self._job = JobContext.of_this_process()
        self._folder = folder
        self._run = f"the run in {folder}"
        self._contact: Contact | None = None
        self._checked_at = time.monotonic()
        self._is_final = False
        self.outlook: Outlook | None = None

    def announce_start(self) -> None:
        self._announce_presence(alone=True)
        self._live.warn_of_missing_locks()

    def _announce_presence(self, *, alone: bool = False) -> None:
        """Leave the notice that applies while readers are replaced, and after a kill."""
        why = f"{self._run} has yet to connect or to be resumed"
        self._live.expect(self._folder, why, is_running=True, alone=alone)

    def turn(self, contact: Contact | None) -> None:
        """Keep this run in the note, given the contact of the stream that it reads."""
        if contact != self._contact:  # the stream's folder may be new
            self._contact = contact
            self._announce_presence()
        elif self._live and time.monotonic() > self._checked_at + CHECK_S:
            self._checked_at = time.monotonic()
            if self._live.lacks(self._folder):
                self._announce_presence()

    def announce_end(self, status: str, *, signal: str, writer_has_left: bool) -> None:
        """Say whether the run returns, given its status and any signal that has stopped it."""
        outlook = None
        if signal:
            why = f"{self._run} was stopped by {signal} and is to be resumed"
            self._live.expect(self._folder, why, is_running=False)
            outlook = Outlook.GOES_ON if self._live.notice() is None else Outlook.AWAITS_RESUME
        elif status == "ended":  # the simulation may continue in another job
            self._live.dismiss(self._folder, None)
        elif status == "stopped" or self._job is None:  # a job may start a failed run again
            ending = "finished" if status == "stopped" else "failed"
            self._live.dismiss(self._folder, f"{self._run} has {ending}")
            self._is_final = True
            outlook = Outlook.GOES_ON
        self.outlook = outlook if self._live and not writer_has_left else None
        if self._job is not None and self._job.simulation_lives():
            self.outlook = None if signal else _outlook_in(self._job, status)

    def complete(self, *, has_read: bool, stopping: Callable[[], bool]) -> None:
        """Do what may take long, once the results are saved. A job does that itself."""
        if self._job is not None:
            return
        contact = self._contact if has_read else None
        is_same_writer = contact is not None and read_contact(contact.path)[0] == contact
        if self._is_final and not is_same_writer:
            self._live.release_writers()
        self._live.await_admission(stopping)


def _outlook_in(job: JobContext, status: str) -> Outlook:
    """A simulation whose stream has ended may always finish its other output."""
    return Outlook.JOB_STOPS if job.stops_simulation and status != "ended" else Outlook.JOB_WAITS
