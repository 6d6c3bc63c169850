"""Connect to the source of a run, detect its loss, and restart it or wait for its return.

The ledger treats each restart generation as a separate stream ("name", "name#2", ...), so that
iterations which a restarted producer repeats are not confused with the earlier ones. The driver
reads the connection details and passes them to the actors, which may not share its file system.
"""

from __future__ import annotations

import logging
import time
from pathlib import Path

from workflow.config.loader import Config
from workflow.data.types import StreamState
from workflow.driver.source.job_context import SIMULATION_LOG, JobContext
from workflow.driver.source.sources import Source, final_state
from workflow.errors import StreamBroken, StreamTimeout
from workflow.ingest.scheduling import readers
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.runtime.waits import STALLED_S, with_start
from workflow.state.events import LossCause
from workflow.state.journal import Journal
from workflow.state.journal_reader import events_reversed
from workflow.streams.files.queue import SCAN_S, last_written_ns
from workflow.streams.files.series import is_series, resolve_source
from workflow.streams.sst.contact import Contact, writer_note_path
from workflow.streams.sst.step_range import StepRange
from workflow.streams.status import OVER
from workflow.system.backoff import SEARCH_S, Backoff
from workflow.training.protocols import Progress

log = logging.getLogger(__name__)

GRACE_S = 1.0  # for readers to find a producer's last iterations
EXIT_S = 3.0  # time allowed to learn how a producer or reader exited
LOOK_S = 0.25  # between looks at a producer that has readers, which would also report its loss


class SourceSupervisor:
    """Supervises the source of a run across its restart generations.

    Args:
        source: The origin of the stream. It must have been started.
        ingest: Receives the connection details of each generation.
        training: Gets extra steps while the producer is lost.
        config: The run's config.
        journal: The run's journal.

    Attributes:
        reconnections: The number of generations after the first that were reached.
        file_was_replaced: Whether a resumed run has found another file than it had read.
        needs_no_writer: Whether a resumed run only has to finish its work on a live stream that has
            ended. It still connects to a writer that appears meanwhile.
    """

    def __init__(
        self,
        source: Source,
        ingest: IngestCoordinator,
        training: Progress,
        config: Config,
        journal: Journal,
    ) -> None:
        self.source = source
        self._ingest = ingest
        self._training = training
        self._config = config
        self._journal = journal
        self.reconnections = 0
        self.file_was_replaced = False
        self.needs_no_writer = False
        self._has_closed = False  # the writer has, while the run was stopped
        self._job = JobContext.of_this_process()
        self._old_until = self._end_of_old_output()
        self._timeout_s = config.source.stream.open_timeout_s  # for connecting
        self._extra_steps = 0  # from replay, while the producer was lost
        self._logged_generation = 0  # the last whose loss was logged
        self._looks = Backoff(LOOK_S, LOOK_S)
        self._counted: Contact | None = None  # the last stream whose unsent outputs were counted
        self._warned_of_stalls: set[str] = set()  # by the missing secondary streams

        # Values of time.monotonic:
        self._deadline = 0.0  # for connecting
        self._began_at = 0.0  # of the current generation
        self._lost_at = 0.0
        self._exit_seen_at: float | None = None  # of the producer of a stalled stream

        # Parts of error messages, or "":
        self._no_contact_reason = ""
        self._stall_reason = ""  # once the stall has timed out
        self._loss_reason = ""
        self._reconnect_error = ""

    def begin(self) -> None:
        """Start the transform actors, which connect as soon as the stream exists."""
        source = self._config.source
        self._begin_generation(max(source.stream.open_timeout_s, source.idle_s or 0.0))

    def note_resume(self) -> None:
        """Decide whether the run waits for a new writer, once its checkpoint is loaded."""
        if self._config.source.contact is None or not self.source.live:
            return
        pacing = self._training.feed.pacing
        path = self._config.source.contact
        bookmark = self._ingest.in_flight.order.bookmark_after(-1)
        missed = None  # outputs of a writer that has closed its stream
        if bookmark is not None and final_state(writer_note_path(path)) is StreamState.ENDED:
            missed = bookmark.outputs_since(StepRange(path).openings())
        is_complete = False
        for _, event in events_reversed(self._journal.path, ["stream/state", "run/end"]):
            if event["event"] == "run/end":
                is_complete |= event["value"] == "ended" and not event.get("signal")
                continue
            has_steps = pacing.owed > self._training.steps
            has_steps |= pacing.after_end < self._config.limits.steps_after_end
            has_ended = StreamState(event["value"]) is StreamState.ENDED
            self._has_closed = missed is not None and not has_ended
            has_ended |= missed == 0
            self.needs_no_writer = has_ended and (has_steps or not is_complete)
            return

    def produce(self) -> None:
        """Step an inline producer. Its compile and compute time is not spent waiting for it."""
        began = time.monotonic()
        self.source.turn()
        self._deadline += time.monotonic() - began

    def watch(self) -> None:
        """Check the connection, the producer and stalls, and keep training during an outage."""
        ingest = self._ingest
        is_flowing = ingest.opened() and ingest.in_flight.begun and not ingest.status.over()
        looks_at_producer = self._looks.is_due() or not is_flowing
        if looks_at_producer:
            ingest.status.producer_state = self.source.final_state()
        if ingest.opened():
            self._deadline = time.monotonic() + self._timeout_s  # for replacement readers
            self.needs_no_writer = self._has_closed = False
        elif not ingest.over():
            self._find_contact()
        self._check_handshake()
        if looks_at_producer:
            self._watch_producer()
        self._watch_stall()
        self._count_unsent_outputs()
        broken = ingest.over() and ingest.status.state is StreamState.PRODUCER_LOST
        if broken and not self._reconnect_error:
            external_file = self._config.source.contact is not None and not self.source.live
            why = "its output is incomplete" if external_file else "its stream broke"
            self._log_loss(self.source.lost() or why)
            if self.source.may_come_again():
                self._next_generation()
        self._train_meanwhile()

    def writer_has_left(self) -> bool:
        """Return whether the writer has closed its stream or died, rather than stalled."""
        return self._ingest.status.over() and not self._stall_reason

    def reopen_replaced_file(self) -> bool:
        """If a resumed run has found another file, read it as a new generation, and return True."""
        if not (self._ingest.over() and self._ingest.in_flight.is_other_file()):
            return False
        self.file_was_replaced = True
        self.source.again()
        log.warning(
            "%s has been replaced since the checkpoint. All its outputs are read, as stream '%s'.",
            *(self._config.source.contact, self.source.name),
        )
        self.begin()
        return True

    def waiting_for(self) -> str:
        """Describe a long wait for another program's stream to appear, or return ""."""
        ingest = self._ingest
        path = self._config.source.contact
        waited_s = time.monotonic() - self._began_at
        why = self._no_contact_reason or ingest.refusal
        if path is None or not why or waited_s < STALLED_S or ingest.opened() or ingest.over():
            return ""
        return f"{with_start(f'the simulation has not opened {Path(path).name}', waited_s)}: {why}"

    # ------------------------------------------------------------ connecting

    def _begin_generation(self, timeout_s: float) -> None:
        source = self._config.source
        if source.contact is None:
            # The run's own producer imports, compiles and computes before it opens the stream. Its
            # exit is noticed, so until then it is only stalled.
            timeout_s = max(timeout_s, source.stream.lost_timeout_s)
        self._began_at = time.monotonic()
        self._timeout_s = timeout_s
        self._deadline = self._began_at + timeout_s
        self._exit_seen_at = None
        self._loss_reason = self._loss_reason or self._stall_reason
        self._stall_reason = ""
        self._warned_of_stalls.clear()
        self._searches = Backoff(SCAN_S, SEARCH_S)
        self._ingest.begin_stream(self.source.name)

    def _next_generation(self) -> None:
        """Advance to the next restart generation, keeping the ledger entries of the last."""
        action = self.source.again()
        self._extra_steps = 0
        self._journal.write(
            f"producer/{action}",
            epoch=self.source.epoch,
            stream=self.source.name,
            value=self.source.patience_s,
        )
        self._begin_generation(self.source.patience_s)

    def _find_contact(self) -> None:
        """Poll for connection details, which may replace stale ones, until the timeout."""
        ingest = self._ingest
        exit_code = self._job.simulation_exit_code() if self._job else None  # before the search
        if self._job_simulation_lives():
            self._deadline = time.monotonic() + self._timeout_s
        is_overdue = exit_code is not None or time.monotonic() > self._deadline
        awaits_files = ingest.contact is None and self._config.source.follow
        if awaits_files and not (is_overdue or self._searches.is_due()):
            return
        contact, self._no_contact_reason = self.source.look()
        if awaits_files and contact is not None and not is_overdue and self._has_only_old_output():
            self._no_contact_reason = "its output is that of an earlier start"
            return
        if contact is not None and contact != ingest.contact:
            self._use_contact(contact)
        untried = ingest.contact is not None and not ingest.refusal
        if untried or ingest.opening():
            return  # the coordinator has its own timeout for readers that are slow to start
        is_done = is_overdue or self._training.idle()
        is_over = (self.needs_no_writer and is_done) or (self._has_closed and is_overdue)
        if is_over and not self._job_simulation_lives():
            ingest.give_up(StreamState.ENDED)
            return
        if not is_overdue:
            return
        why = ingest.refusal or self._no_contact_reason
        if exit_code is not None:
            self._end_with_simulation(exit_code, why)
            return
        problem = self._with_missing_streams(f"no writer within {self._timeout_s:g} s ({why})")
        if self.source.epoch == self.source.first:
            raise StreamTimeout(
                f"Stream '{self.source.name}': {problem}. Producer status: "
                f"{self.source.sign_of_life()}. Start the writer, and check the path. To wait "
                f"longer, raise {self._timeout_key()}."
            )
        self._reconnect_error = f"; reconnecting failed: {problem}"
        ingest.give_up()

    def _job_simulation_lives(self) -> bool:
        return self._job is not None and self._job.simulation_lives()

    def _end_with_simulation(self, exit_code: int, why: str) -> None:
        """End the wait for the stream of the job's simulation, which has exited."""
        if exit_code == 0 and self._training.steps:  # it had nothing more to send
            self._ingest.give_up(StreamState.ENDED)
            return
        raise StreamBroken(
            f"The simulation exited with code {exit_code} before the run could open "
            f"{self._config.source.contact} ({why}). Its output is in {SIMULATION_LOG}."
        )

    def _files(self) -> Path:
        source = self._config.source
        return resolve_source(Path(str(source.contact)), source.stream.engine)

    def _end_of_old_output(self) -> float:
        """Return the Unix time before which followed files were left by an earlier simulation.

        The run waits for them to change, or it could end before the present one has written.
        """
        if self.source.live or not self._config.source.follow:
            return 0.0
        if self._job is not None and self._job.simulation_started is not None:
            return self._job.simulation_started
        if not self._files().is_dir():  # only folders mark their end, so the readers wait anyway
            return 0.0
        for _, event in events_reversed(self._journal.path, ["stream/state"]):
            return float(event["t"]) if StreamState(event["value"]) in OVER else 0.0
        return 0.0

    def _has_only_old_output(self) -> bool:
        if not self._old_until:
            return False
        return (
            last_written_ns(self._files(), self._config.source.stream.engine) / 1e9
            < self._old_until
        )

    def _use_contact(self, contact: Contact) -> None:
        self._old_until = 0.0
        if self._config.source.contact is not None and not self.source.live:
            self._ingest.in_flight.reads_one_file = not is_series(self._files())
        if self._config.source.contact is None:  # the run's own producer has started
            self._timeout_s = self._config.source.stream.open_timeout_s
            self._deadline = time.monotonic() + self._timeout_s
        follows_loss = self.source.epoch > self.source.first + self.file_was_replaced
        if follows_loss and self._ingest.contact is None:
            self.reconnections += 1
        self._ingest.set_contact(contact)
        self._journal.write(
            "stream/reach",
            value=self.source.epoch,
            stream=self.source.name,
            waited_s=time.monotonic() - self._began_at,
            age_s=contact.age_s(),
        )

    def _timeout_key(self) -> str:
        """Return the config key that set the current timeout."""
        stream = self._config.source.stream
        if self._timeout_s == stream.open_timeout_s:
            return "source.stream.open_timeout_s"
        if self._timeout_s == stream.lost_timeout_s:
            return "source.stream.lost_timeout_s"
        return "source.idle_timeout_s"

    def _with_missing_streams(self, problem: str) -> str:
        missing = self._ingest.stream_join.missing()
        return f"{problem}; {missing}" if missing else problem

    def _check_handshake(self) -> None:
        """Restart a producer whose reader died while connecting. No data has been sent yet."""
        failure = self._ingest.handshake_failure
        if failure and not self._ingest.in_flight.begun and self.source.may_start_anew():
            self._log_loss(failure, LossCause.CONSEQUENCE)
            self._next_generation()

    # ------------------------------------------------------------ stalls

    def _watch_stall(self) -> None:
        stalled_s = self._ingest.status.stalled_s()
        if stalled_s <= 0:
            return
        begun = self._ingest.in_flight.begun
        state = self._ingest.status.producer_state
        if state is not None and self.source.live and begun:
            self._end_after_grace(state)
            return
        join = self._ingest.stream_join
        missing = join.missing()
        if missing not in self._warned_of_stalls and (missing or not begun):
            self._warn_of_stall(missing, begun=begun)
        source = self._config.source
        if source.follow and not self.source.live and join.connected():
            return  # the readers apply the idle timeout; they see whether a file still grows
        if source.ensemble is not None:
            return  # members may wait in a batch queue; each has its own timeout
        if not begun and self._job_simulation_lives():
            return
        if source.contact is not None and self._ingest.admission_wait_s():
            return  # a writer that died would have refused the readers
        if not (join.connected() or join.awaits_admission() or begun):
            limit_s = source.stream.open_timeout_s
            key = "source.stream.open_timeout_s"
        else:
            limit_s = source.stream.lost_timeout_s
            key = "source.stream.lost_timeout_s"
        if stalled_s <= limit_s:
            return
        self._stall_reason = f"stalled for {stalled_s:.0f} s ({key})"
        if not begun:
            self._stall_reason += f": {self._no_first_iteration()}"
        elif secondary := missing or join.lagging():
            self._stall_reason += f": {secondary}"
        self._log_loss(self._stall_reason, LossCause.TIMEOUT)
        self.source.give_up()
        self._ingest.give_up()

    def _end_after_grace(self, state: StreamState) -> None:
        """End a stream whose producer is gone. The engine does not report a death during close."""
        now = time.monotonic()
        self._exit_seen_at = self._exit_seen_at or now
        # A call of poll_and_transform that finds nothing returns within POLL_WAIT_S.
        busy = readers.any_processing(self._ingest.readers.values(), "poll_and_transform")
        if not busy and now - self._exit_seen_at > GRACE_S:
            self._ingest.give_up(state)

    def _warn_of_stall(self, missing: str, *, begun: bool) -> None:
        self._warned_of_stalls.add(missing)
        if begun:
            event = "stream/no_partner"
            why = f"no new outputs, and {missing}"
        else:
            event = "stream/no_first_iteration"
            why = self._no_first_iteration()
        self._journal.write(event, stream=self.source.name, why=why)
        log.warning("stream '%s': %s", self.source.name, why)

    def _no_first_iteration(self) -> str:
        waited_s = self._ingest.status.stalled_s() + self._config.source.stream.idle_timeout_s
        status = self.source.sign_of_life()
        problem = f"no first output after {waited_s:.0f} s; producer status: {status}"
        source = self._config.source
        if self.source.live and source.contact is not None:
            count = len(self._ingest.readers) + source.record
            problem += f"; its RendezvousReaderCount must not exceed this run's {count} reader(s)"
        return self._with_missing_streams(problem)

    # ------------------------------------------------------------ producer loss

    def _watch_producer(self) -> None:
        """Detect a producer that died before its first iteration, which no reader would report."""
        why = self.source.lost()
        if not why:
            return
        self._log_loss(why)
        ingest = self._ingest
        if ingest.over() or ingest.in_flight.begun:
            return  # the readers report the loss after draining the stream
        if not self.source.live and ingest.contact is not None:
            return  # it left a file that the readers have yet to open
        if self.source.may_come_again():
            ingest.give_up()
        elif not ingest.iterations and time.monotonic() - self._lost_at > EXIT_S:
            ingest.give_up()
            raise StreamBroken(f"the producer ended before its first output: {why}")

    def _count_unsent_outputs(self) -> None:
        """Once the stream of a `Writer` is over, ask it how many outputs there should have been."""
        path, contact = self._config.source.contact, self._ingest.contact
        if path is None or not self.source.live or contact is None or not self._ingest.over():
            return
        if contact != self._counted:
            self._counted = contact
            self._ingest.count_unsent(contact)

    def _train_meanwhile(self) -> None:
        """Continue training from the replay buffers while the producer is lost."""
        may_train = self._extra_steps < self._config.limits.steps_while_lost
        if not (may_train and self._ingest.producer_absent):
            return
        pacing = self._training.feed.pacing
        if self._training.idle() and pacing.warm:
            self._extra_steps += 1
            pacing.extra += 1

    def _log_loss(self, why: str, cause: LossCause = LossCause.DEATH) -> None:
        """Log the loss of the producer, once per restart generation."""
        if self._logged_generation >= self.source.epoch:
            return
        self._logged_generation = self.source.epoch
        self._lost_at = time.monotonic()
        self._loss_reason = "" if cause is LossCause.TIMEOUT else why
        self._journal.write("producer/lost", why=why, cause=cause, epoch=self.source.epoch)
        log.warning("the producer was lost: %s", why, extra={"kind": "lost producer"})

    def lost_for_good(self) -> str:
        """Return why the producer is permanently lost. Called after training on all its data."""
        self.source.wait_gone(EXIT_S)
        reasons = [self._stall_reason, self.source.lost() or self._loss_reason]
        history = "; then ".join(filter(None, reasons))
        return f"the producer was lost: {history}{self._reconnect_error}"

    def after_the_end(self) -> str:
        """Describe a producer failure after the stream closed normally, or return ""."""
        self.source.wait_gone(EXIT_S)
        source = self._config.source
        # A BP folder or an archive marks its own end.
        if source.follow and not self.source.live and not self._files().is_dir():
            log.warning(
                "Stopped following %s after %g s without new output. If the simulation is "
                "still running, raise source.idle_timeout_s.",
                source.contact,
                source.idle_timeout_s,
            )
        why = self.source.lost()
        if not why:
            return ""
        self._log_loss(why)
        return f"no data is missing, but the producer failed after closing the stream: {why}"
