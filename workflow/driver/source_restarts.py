"""Connect to the source of a run, detect its loss, and restart it or wait for its return.

The ledger treats each restart generation as a separate stream ("name", "name#2", ...), so that
iterations which a restarted producer repeats are not confused with the earlier ones. The driver
reads the connection details and passes them to the actors, which may not share its file system.
"""

from __future__ import annotations

import logging
import time
from pathlib import Path

from workflow.config.aliases import standard_key
from workflow.config.loader import Config
from workflow.driver.sources import Source
from workflow.errors import StreamBroken, StreamTimeout
from workflow.ingest import readers
from workflow.ingest.coordinator import IngestCoordinator
from workflow.state.journal import Journal
from workflow.streams.contact import Contact
from workflow.streams.series_files import resolve_source
from workflow.training.protocols import Progress
from workflow.types import StreamState

log = logging.getLogger(__name__)

LAST_S = 1.0  # grace period for readers to find a producer's last iterations
GONE_S = 3.0  # time allowed to learn how a producer or reader exited


class SourceSupervisor:
    """Supervises the source of a run across its restart generations."""

    def __init__(
        self,
        source: Source,
        intake: IngestCoordinator,
        training: Progress,
        config: Config,
        journal: Journal,
    ) -> None:
        self.source, self._intake, self._training = source, intake, training
        self._config, self._journal = config, journal
        self._due = self._joined_at = self._lost_at = 0.0  # time.monotonic()
        self._over_at: float | None = None  # when a stalled stream was found to be over
        self._why_not = ""  # why there is no contact yet
        self._patience_s = config.source.stream.open_deadline_s
        self._extra = 0  # training steps from replay while the producer was away
        self._noted = 0  # the last generation whose loss was logged
        self._stalled = ""  # description of the stall, once it has timed out
        self._cause = ""  # of the last loss
        self.comebacks = 0  # generations after the first that were reached
        self._reconnect_error = ""  # why reconnecting failed
        self._silent = False  # the "no first iteration" warning was logged

    def begin(self) -> None:
        """Start the transform actors, which connect as soon as the stream exists."""
        source = self._config.source
        self._join(max(source.stream.open_deadline_s, source.idle_s or 0.0))

    # ------------------------------------------------------------ polling

    def produce(self) -> None:
        """Step an inline producer. Its compile and compute time is not spent waiting for it."""
        began = time.monotonic()
        self.source.turn()
        self._due += time.monotonic() - began

    def watch(self) -> None:
        """Check the connection, the producer and stalls, and keep training during an outage."""
        intake = self._intake
        intake.standing.producer_state = self.source.final_state()
        if intake.opened():
            self._due = time.monotonic() + self._patience_s  # for replacement readers
        elif not intake.over():
            self._seek()
        self._check_handshake()
        self._watch_producer()
        self._watch_stall()
        if (
            intake.over()
            and intake.standing.state is StreamState.PRODUCER_LOST
            and not self._reconnect_error
        ):
            external_file = self._config.source.contact is not None and not self.source.live
            why = "its output is incomplete" if external_file else "its stream broke"
            self._note_loss(self.source.lost() or why)
            if self.source.may_come_again():
                self._again()
        self._train_meanwhile()

    def _seek(self) -> None:
        """Poll for connection details, which may replace stale ones, until the timeout."""
        found, self._why_not = self.source.look()
        if found is not None and found != self._intake.contact:
            self._reach(found)
        untried = self._intake.contact is not None and not self._intake.refused
        if time.monotonic() <= self._due or untried or self._intake.opening():
            return  # readers that are slow to start are timed by the intake
        why = self._intake.refused or self._why_not
        missing = self._intake.matching.missing()
        words = f"no writer within {self._patience_s:g} s ({why}){'; ' * bool(missing)}{missing}"
        if self.source.epoch == self.source.first:
            raise StreamTimeout(
                f"Stream '{self.source.name}': {words}. Producer status: "
                f"{self.source.sign_of_life()}. Start the writer, and check the path and that both "
                "sides use the same version of ADIOS2. To wait longer, "
                f"raise {self._timeout_key()}."
            )
        self._reconnect_error = f"; reconnecting failed: {words}"
        self._intake.give_up()

    def _timeout_key(self) -> str:
        """Return the config key that set the current timeout."""
        stream = self._config.source.stream
        for field in ("open_deadline_s", "lost_deadline_s"):
            if getattr(stream, field) == self._patience_s:
                return f"source.stream.{standard_key('source.stream', field)}"
        return "source.idle_timeout_s"

    def _reach(self, contact: Contact) -> None:
        if self._config.source.contact is None:  # the producer has started; see `_join`
            self._patience_s = self._config.source.stream.open_deadline_s
            self._due = time.monotonic() + self._patience_s
        if self.source.epoch > self.source.first and self._intake.contact is None:
            self.comebacks += 1
        self._intake.reach(contact)
        self._journal.write(
            "stream/reach",
            value=self.source.epoch,
            stream=self.source.name,
            waited_s=time.monotonic() - self._joined_at,
            age_s=contact.age_s(),
        )

    def _watch_producer(self) -> None:
        """Detect a producer that died before its first iteration, which no reader would report."""
        lost, intake = self.source.lost(), self._intake
        if not lost:
            return
        self._note_loss(lost)
        if intake.over() or intake.under_way.begun:
            return  # the readers report the loss after draining the stream
        if not self.source.live and intake.contact is not None:
            return  # it left a file that the readers have yet to open
        if self.source.may_come_again():
            intake.give_up()
        elif not intake.iterations and time.monotonic() - self._lost_at > GONE_S:
            intake.give_up()
            raise StreamBroken(f"the producer ended before its first iteration: {lost}")

    def _check_handshake(self) -> None:
        """Restart a producer whose reader died while connecting. No data has been sent yet."""
        intake = self._intake
        if intake.hurt and not intake.under_way.begun and self.source.may_start_anew():
            self._note_loss(intake.hurt)
            self._again()

    def _watch_stall(self) -> None:
        stalled_s, stream = self._intake.standing.stalled_s(), self._config.source.stream
        first, missing = not self._intake.under_way.begun, self._intake.matching.missing()
        gone, now = self._intake.standing.producer_state, time.monotonic()
        if stalled_s > 0 and gone is not None and self.source.live and not first:
            self._over_at = self._over_at or now
            there = self._intake.readers.values()
            # an idle look_and_take call returns within LOOK_S
            at_work = readers.any_processing(there, "look_and_take")
            if not at_work and now - self._over_at > LAST_S:
                self._intake.give_up(gone)  # the engine does not report a death during close
            return
        if stalled_s > 0 and (first or missing) and not self._silent:
            self._silent = True
            why = self._no_first_iteration() if first else f"no new iterations, and {missing}"
            event = "stream/no_first_iteration" if first else "stream/no_partner"
            self._journal.write(event, stream=self.source.name, why=why)
            log.warning("stream '%s': %s", self.source.name, why)
        if self._config.source.follow and not self.source.live and not missing:
            return  # the readers apply the idle timeout; they see whether a file still grows
        if self._config.source.ensemble is not None:
            return  # members may wait in a batch queue; each has its own timeout
        limit = "open_deadline_s" if first and missing else "lost_deadline_s"
        if stalled_s > getattr(stream, limit):
            key = standard_key("source.stream", limit)
            self._stalled = f"stalled for {stalled_s:.0f} s (source.stream.{key})"
            if first or missing:
                self._stalled += f": {self._no_first_iteration() if first else missing}"
            self._note_loss(self._stalled)
            self.source.give_up()
            self._intake.give_up()

    def _no_first_iteration(self) -> str:
        waited_s = self._intake.standing.stalled_s() + self._config.source.stream.silence_s
        missing = self._intake.matching.missing()
        return (
            f"no first iteration after {waited_s:.0f} s; producer status: "
            f"{self.source.sign_of_life()}{'; ' * bool(missing)}{missing}"
        )

    def _train_meanwhile(self) -> None:
        """Continue training from the replay buffers while the producer is lost."""
        training = self._training
        room = self._extra < self._config.limits.steps_while_lost
        if self._intake.away() and room and training.idle() and training.feed.pacing.warm:
            self._extra += 1
            training.feed.pacing.extra += 1

    # ------------------------------------------------------------ producer loss

    def lost_for_good(self) -> str:
        """Return why the producer is permanently lost. Called after training on all its data."""
        self.source.wait_gone(GONE_S)
        causes = [self._stalled, self.source.lost() or self._cause]
        return (
            f"the producer was lost: {'; then '.join(filter(None, causes))}{self._reconnect_error}"
        )

    def after_the_end(self) -> str:
        """Describe a producer failure after the stream closed normally, or return ""."""
        self.source.wait_gone(GONE_S)
        source = self._config.source
        if source.follow and not self.source.live:
            path = resolve_source(Path(str(source.contact)), source.stream.engine)
            if not path.is_dir():  # a BP folder or an archive marks its own end
                log.warning(
                    "Stopped following %s after %g s without new output. If the simulation is "
                    "still running, raise source.idle_timeout_s.",
                    source.contact,
                    source.idle_timeout_s,
                )
        if lost := self.source.lost():
            self._note_loss(lost)
            return f"no data is missing, but the producer failed after closing the stream: {lost}"
        return ""

    def _note_loss(self, why: str) -> None:
        if self._noted < self.source.epoch:
            self._noted, self._lost_at = self.source.epoch, time.monotonic()
            self._cause = "" if why == self._stalled else why
            self._journal.write("producer/lost", why=why, epoch=self.source.epoch)
            log.warning("the producer was lost: %s", why)

    def _again(self) -> None:
        """Advance to the next restart generation, keeping the ledger entries of the last."""
        how, self._extra = self.source.again(), 0
        self._journal.write(
            f"producer/{how}",
            epoch=self.source.epoch,
            stream=self.source.name,
            value=self.source.patience_s,
        )
        self._join(self.source.patience_s)

    def _join(self, patience_s: float) -> None:
        source = self._config.source
        if source.contact is None:
            # The run's own producer imports, compiles and computes before it opens the stream. Its
            # exit is noticed, so until then it is only stalled.
            patience_s = max(patience_s, source.stream.lost_deadline_s)
        self._joined_at, self._over_at = time.monotonic(), None
        self._patience_s, self._due = patience_s, self._joined_at + patience_s
        self._cause, self._stalled, self._silent = self._cause or self._stalled, "", False
        self._intake.join(self.source.name)
