"""The stream of a `billow.Writer`, whose simulation must outlive any run that reads it.

ADIOS2 runs in a helper process. It may block or crash there, and that process may be tuned. The
simulation waits only in `SimulationWriter._await_helper`, where a stop signal ends the wait.
"""

from __future__ import annotations

import errno
import logging
import math
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from workflow.errors import StreamBroken, StreamError
from workflow.streams.openpmd.schema import Layout, VariableTypes
from workflow.streams.sst.contact import contact_name, contact_problem, writer_note_path
from workflow.streams.sst.presence import ReaderRegistry, contact_text
from workflow.streams.sst.routes import has_connection
from workflow.streams.sst.run_status import FIRST_RUN, RunNotice, RunStatusFile
from workflow.streams.sst.step_range import StepRange
from workflow.streams.writers.gathering import GatheringWriter
from workflow.streams.writers.proxy import WriterSetup
from workflow.system.output_timer import Pace
from workflow.system.process.stop_listener import StopListener
from workflow.system.processes import started_at_s
from workflow.system.warning_spool import UNLISTED

log = logging.getLogger(__name__)

POLL_S = 0.1
NEW_RUN_S = 10.0  # for another run to announce itself, if the expected one ends before it connects
STOP_S = 5.0  # for connected readers to take an output, after a stop signal
HUNG_S = 10.0  # for a call without readers; one that leaves at the wrong time can deadlock ADIOS2
REOPEN_S = 10.0  # between attempts to open a stream, unless it has taken an output since
KEPT_BYTES = 2**29  # of the latest outputs, for a run that is resumed
FEW_KEPT_BYTES = 2**25  # the same if no resume is awaited, for a reader that is replaced
NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class SimulationWriter:
    """An SST writer that waits only for a run that will come, and says when it does.

    Once it is made, it raises no StreamError: it discards the outputs that it cannot send.

    Args:
        path: The stream.
        parameters: ADIOS2's parameters.
        awaits_resume: Wait for a run that a signal has stopped or killed.
        pace: Returns that of the simulation, for the run.

    Raises:
        StreamError: The path cannot be written, or another writer uses it.
    """

    def __init__(
        self,
        path: Path,
        *,
        parameters: Mapping[str, str],
        awaits_resume: bool,
        pace: Callable[[], Pace | None] = lambda: None,
    ) -> None:
        self._path = path
        self._needs_reader = str(parameters.get("RendezvousReaderCount")) != "0"
        self._awaits_resume = awaits_resume and self._needs_reader
        kept_bytes = KEPT_BYTES if self._awaits_resume else FEW_KEPT_BYTES
        self._setup = WriterSetup(
            engine="SST", path=path, parameters=parameters, kept_bytes=kept_bytes
        )
        self._note = RunStatusFile(path)
        self._readers = ReaderRegistry(contact_name(path))
        self._steps = StepRange(path, pace)
        self._types = VariableTypes()
        self._old_note_at_s = self._find_old_note()
        self._has_begun = False
        self._has_had_reader = False
        self._outputs = 0  # that count towards the present opening of the stream, or the next
        self._discarded = 0  # those of them since the last one that the helper got
        self._logged = ""
        self._helper: GatheringWriter | None = None
        self._contact = ""  # the text of the helper's contact file
        self._reopen_at = self._called_at = self._read_at = self._expected_until = -math.inf
        self._stops = StopListener()
        try:
            self._open()
            self._await_first_reader()
        except BaseException:
            self.abandon()
            raise

    def put_layout(self, layout: Layout) -> None:
        """Hand one output to the helper as soon as that is free, or discard it."""
        self._types.check(layout.variables)
        self._begin(layout.iteration)
        self._steps.extend(layout.iteration)
        while self._helper is not None or time.monotonic() > self._reopen_at:
            with self._surviving_failure():
                if self._send(layout):
                    return
                break
        self._discarded += 1
        self._count_output()

    def _count_output(self) -> None:
        self._outputs += 1
        if self._contact:
            self._steps.count(self._contact, self._outputs)
        self._steps.save()

    def _send(self, layout: Layout) -> bool:
        if self._helper is None:
            self._reopen_at = time.monotonic() + REOPEN_S
            self._open()
        if self._helper is None:
            return False
        joins_burst = not self._discarded and self._helper.has_room_for(layout)
        if not (joins_burst or self._await_helper(self._helper, for_run=True)):
            return False
        self._helper.put_layout(layout, discarded=self._discarded)
        self._called_at = time.monotonic()
        self._reopen_at = -math.inf
        self._discarded = 0
        self._count_output()
        self._helper.missed()  # empties a list that would grow while no run is connected
        return True

    def close(self) -> None:
        """End the stream once the readers have all outputs. An empty one awaits its first run."""
        if self._helper is not None:
            self._begin(None)
        try:
            if not self._end(is_complete=True) and self._has_had_reader:
                with self._surviving_failure():
                    self._open()  # a run may wait for the stream that has broken
                self._end(is_complete=True)
        finally:
            self.abandon()

    def break_off(self) -> None:
        """Like `close`, but the readers then see a lost simulation."""
        try:
            self._end(is_complete=False)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Return at once. The helper ends the stream, as it does if the simulation is killed."""
        self._has_had_reader = False  # a later `close` has nobody to tell
        if self._helper is not None and self._helper.is_open:
            self._helper.leave()
        self._drop_helper()
        self._stops.close()

    def _end(self, *, is_complete: bool) -> bool:
        """Have the helper end the stream, and return False if the stream is broken."""
        helper = self._helper
        if helper is None:
            return False
        self._steps.close()
        with self._surviving_failure():
            if is_complete and self._awaits_resume:
                self._deliver_kept(helper)
            is_worth_ending = is_complete or helper.is_idle() or helper.is_open
            if is_worth_ending and self._await_helper(helper, for_run=False):
                helper.start_ending(is_complete=is_complete)
                self._called_at = time.monotonic()
                if self._await_reply(helper):
                    helper.abandon()
        return self._helper is not None

    def _deliver_kept(self, helper: GatheringWriter) -> None:
        """Wait for a stopped run that may lack the last outputs."""
        while self._await_reply(helper) and helper.stats()["in_transit"]:
            if not (self._await_helper(helper, for_run=True) and helper.stats()["has_reader"]):
                return
            helper.start_flushing()
            self._called_at = time.monotonic()

    # ------------------------------------------------------------ the helper

    def _open(self) -> None:
        """Start the helper, and return when readers can find the stream."""
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=self._path.parent, buffering=0) as trial:
                trial.write(b"?")  # ADIOS2 would leave an empty contact file, and wait
        except OSError as e:
            if e.errno not in NO_SPACE:
                raise StreamError(f"{self._path}: cannot be opened for writing: {e}") from e
            self._log_discarding(f"its folder is full ({e.strerror})")
            return
        earlier_contact = _modified_at_s(self._path)
        status = writer_note_path(self._path)
        self._helper = helper = GatheringWriter(self._setup)
        while not helper.is_idle():
            is_new = _modified_at_s(self._path) != earlier_contact
            is_new = is_new and not contact_problem(contact_text(self._path))
            if self._needs_reader and is_new and status.pid() in (helper.pid, None):
                break
            self._stops.sleep(0.01, until_readable=helper.fileno())
        self._contact = contact_text(self._path)
        self._steps.count(self._contact, self._outputs)
        self._steps.save()

    def _drop_helper(self) -> None:
        self._steps.close()
        helper, self._helper = self._helper, None
        if helper is None:
            return
        helper.abandon()
        if helper.is_open:  # its run counts the outputs that it has missed
            self._outputs = self._discarded = 0
        elif self._contact:  # no reader needs to learn of its loss
            with suppress(OSError):
                self._path.unlink()
        self._contact = ""

    @contextmanager
    def _surviving_failure(self) -> Iterator[None]:
        try:
            yield
        except StreamError as e:
            self._drop_helper()
            self._log(f"it has broken, and discards any outputs until it is open again. {e}")

    # ------------------------------------------------------------ waiting

    def _await_first_reader(self) -> None:
        """Whether an old note applies depends on the first step, so that wait is left to it."""
        if self._helper is None or self._old_note_at_s is not None or not self._needs_reader:
            return
        if self._note.read() is None:
            self._note.write(FIRST_RUN)
        self._expected_until = time.monotonic() + NEW_RUN_S
        with self._surviving_failure():
            self._await_helper(self._helper, for_run=False)

    def _find_old_note(self) -> float | None:
        """Return the time of a note that a run left before this simulation's process began."""
        notice = self._note.read()
        if notice is None or notice.has_running_run():
            return None
        written_at_s, began_at_s = _modified_at_s(self._note.file), started_at_s()
        has_written_before = _modified_at_s(self._steps.file) > began_at_s
        return written_at_s if has_written_before or written_at_s <= began_at_s else None

    def _begin(self, step: int | None) -> None:
        """At the first output, replace an old note unless the same simulation has restarted."""
        if self._has_begun:
            return
        self._has_begun = step is not None
        is_restart = step is not None and self._steps.begin(step)
        if self._old_note_at_s != _modified_at_s(self._note.file):
            return
        self._expected_until = time.monotonic() + NEW_RUN_S
        notice = self._note.read()
        is_declined = notice is not None and notice.returns and not self._awaits_resume
        if self._needs_reader and not (is_restart or is_declined):
            self._note.write(FIRST_RUN)

    def _await_helper(self, helper: GatheringWriter, *, for_run: bool) -> bool:
        """Wait until the helper can take a call, and return False if that is no longer worth it.

        With `for_run`, also wait while no reader is connected and a run will return.
        """
        while self._await_reply(helper):
            self._has_had_reader = True
            if not (helper.stats()["has_reader"] and self._readers.is_settled()):
                helper.admit_readers()
                self._called_at = time.monotonic()
                if not self._await_reply(helper):
                    break
            if helper.stats()["has_reader"]:
                self._log("")
                return True
            if not (for_run and self._expects_run()):
                return True
            self._stops.sleep(POLL_S)
        return False

    def _await_reply(self, helper: GatheringWriter) -> bool:
        while not helper.is_idle():
            helper.hurry()
            if not self._is_worth_waiting(helper):
                return False
            self._stops.sleep(POLL_S, until_readable=helper.fileno())
        return True

    def _is_worth_waiting(self, helper: GatheringWriter) -> bool:
        if not helper.is_open:
            return self._expects_run()
        if self._stops.has_heard() and time.monotonic() > self._called_at + STOP_S:
            self._log_discarding("its readers are too slow after a stop signal")
            return False
        # The looks begin early, as a stream that ends is briefly without readers.
        unseen_s = time.monotonic() - max(self._called_at, self._read_at)
        if unseen_s > HUNG_S / 2 and has_connection(self._contact):
            self._read_at = time.monotonic()
        elif unseen_s > HUNG_S:
            raise StreamBroken("ADIOS2 hangs although no reader is connected.")
        return True

    def _expects_run(self) -> bool:
        """Return whether to wait for a run that is not connected, and say why."""
        notice = self._note.read()
        is_first = not self._has_had_reader
        if self._stops.has_heard():
            why_not = "the simulation has got a stop signal"
        elif notice is None:
            why_not = f"no reader is connected, and there is no {self._note.file.name}"
        elif not notice.returns or not self._is_awaited(notice, is_first=is_first):
            why_not = "no reader is connected" if notice == FIRST_RUN else notice.why
        elif not self._note.can_change():
            why_not = "no reader is connected, and its folder is read-only"
        else:
            what = " for a run to connect" if notice == FIRST_RUN else f", as {notice.why}"
            self._log(f"waiting{what}. To go on without it, delete {self._note.file}")
            self._expected_until = time.monotonic() + NEW_RUN_S
            return True
        if is_first and time.monotonic() < self._expected_until and not self._stops.has_heard():
            self._log(f"its last run is over. Waiting {NEW_RUN_S:g} s for a new one.")
            return True
        self._log_discarding(why_not)
        return False

    def _is_awaited(self, notice: RunNotice, *, is_first: bool) -> bool:
        if notice == FIRST_RUN:
            return is_first
        return self._awaits_resume or (is_first and notice.has_running_run())

    def _log_discarding(self, why: str) -> None:
        self._log(f"going on and discarding outputs, as {why}.")

    def _log(self, text: str) -> None:
        """Log each new state once. The empty text stands for a connected reader."""
        if text != self._logged:
            shown = text or "a run has connected."
            log.warning("Billow stream %s: %s", self._path.name, shown, extra=UNLISTED)
        self._logged = text


def _modified_at_s(file: Path) -> float:
    try:
        return file.stat().st_mtime
    except OSError:
        return -math.inf
