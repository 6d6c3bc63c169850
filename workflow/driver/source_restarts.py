"""The epochs of a run's source: reached, lost, started anew or waited for.

    join ──look──▶ reach ──▶ iterations ──▶ ended
      ▲                          │
      └── again ◀── it may come again ◀── lost ──▶ failed

Every epoch is a stream of its own to the ledger ("name", "name#2", ...), so that a producer that
starts at an earlier iteration again is never mixed up with its past. The driver finds out how a
stream is reached and tells the actors, which need not see the same files.
"""

from __future__ import annotations

import logging
import time

from workflow.config.loader import Config
from workflow.driver.sources import Source
from workflow.errors import StreamBroken, StreamTimeout
from workflow.ingest import readers
from workflow.ingest.coordinator import IngestCoordinator
from workflow.state.journal import Journal
from workflow.streams.contact import Contact
from workflow.training.loop import TrainingLoop
from workflow.types import StreamState

log = logging.getLogger(__name__)

LAST_S = 1.0  # for readers to find what a producer wrote before its end
GONE_S = 3.0  # for it to be known how a producer, or a reader, came to its end


class SourceSupervisor:
    """Looks after the source, from the first `look` to the last loss."""

    def __init__(
        self,
        source: Source,
        intake: IngestCoordinator,
        training: TrainingLoop,
        config: Config,
        journal: Journal,
    ) -> None:
        self.source, self._intake, self._training = source, intake, training
        self._config, self._journal = config, journal
        self._due = self._joined_at = self._lost_at = 0.0  # time.monotonic()
        self._over_at: float | None = None  # when a silent stream was known to be over
        self._why_not = ""  # there is no contact yet
        self._patience_s = config.source.stream.open_deadline_s
        self._extra = 0  # training steps from replay while the producer was away
        self._noted = 0  # the last epoch whose loss is in the journal
        self._stalled = ""  # for how long, once the producer was given up for it
        self._cause = ""  # of the last loss
        self.comebacks = 0  # epochs after the first that were reached
        self._in_vain = ""  # why nobody came again
        self._silent = False  # "no first iteration" has been said

    def begin(self) -> None:
        """Start the actors; they join the first epoch as soon as it is there."""
        self._join(self._config.source.stream.open_deadline_s)

    # ------------------------------------------------------------ one turn

    def produce(self) -> None:
        """Step an inline producer. Its compile and compute time is not spent waiting for it."""
        began = time.monotonic()
        self.source.turn()
        self._due += time.monotonic() - began

    def watch(self) -> None:
        """The way to the stream, the producer's life, a stall that lasts, training meanwhile."""
        intake = self._intake
        intake.standing.producer_state = self.source.final_state()
        if intake.opened():
            self._due = time.monotonic() + self._patience_s  # for the next ones, if these are lost
        elif not intake.over():
            self._seek()
        self._watch_door()
        self._watch_producer()
        self._watch_stall()
        if (
            intake.over()
            and intake.standing.state is StreamState.PRODUCER_LOST
            and not self._in_vain
        ):
            self._note_loss(self.source.lost() or "its stream broke")
            if self.source.may_come_again():
                self._again()
        self._train_meanwhile()

    def _seek(self) -> None:
        """Look for a way to the stream; another one than that where nobody answers, too."""
        found, self._why_not = self.source.look()
        if found is not None and found != self._intake.contact:
            self._reach(found)
        if time.monotonic() <= self._due or self._intake.opening():
            return
        why = self._intake.refused or self._why_not or "its readers could not be started"
        missing = self._intake.matching.missing()
        words = f"no writer within {self._patience_s:g} s ({why}){'; ' * bool(missing)}{missing}"
        if self.source.epoch == self.source.first:
            raise StreamTimeout(
                f"stream '{self.source.name}': wanted a writer, got {words}. The producer's last "
                f"sign of life: {self.source.sign_of_life()}. Start the writer, check the path, "
                "and that both sides use one version of ADIOS2."
            )
        self._in_vain = f"; nobody came again: {words}"
        self._intake.give_up()

    def _reach(self, contact: Contact) -> None:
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
        """A producer that is gone before anything of it came: nobody else would tell."""
        lost, intake = self.source.lost(), self._intake
        if not lost:
            return
        self._note_loss(lost)
        if intake.over() or intake.under_way.begun:
            return  # its readers tell, when they have taken what there is
        if not self.source.live and intake.contact is not None:
            return  # it has left a file, which they are still to open
        if self.source.may_come_again():
            intake.give_up()
        elif not intake.iterations and time.monotonic() - self._lost_at > GONE_S:
            intake.give_up()
            raise StreamBroken(f"the producer ended before its first iteration: {lost}")

    def _watch_door(self) -> None:
        """A producer that is hurt before it had begun is started anew: nobody has lost anything."""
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
            # which tells in LOOK_S if it is not
            at_work = readers.any_processing(there, "look_and_take")
            if not at_work and now - self._over_at > LAST_S:
                self._intake.give_up(gone)  # the engine does not tell who died while it ended
            return
        if stalled_s > 0 and (first or missing) and not self._silent:
            self._silent = True
            why = self._no_first_iteration() if first else f"nothing new, and {missing}"
            event = "stream/no_first_iteration" if first else "stream/no_partner"
            self._journal.write(event, stream=self.source.name, why=why)
            log.warning("stream '%s': %s", self.source.name, why)
        limit = "open_deadline_s" if first and missing else "lost_deadline_s"
        if stalled_s > getattr(stream, limit):
            self._stalled = f"stalled for {stalled_s:.0f} s (source.stream.{limit})"
            if first or missing:
                self._stalled += f": {self._no_first_iteration() if first else missing}"
            self._note_loss(self._stalled)
            self.source.give_up()
            self._intake.give_up()

    def _no_first_iteration(self) -> str:
        waited_s = self._intake.standing.stalled_s() + self._config.source.stream.silence_s
        missing = self._intake.matching.missing()
        return (
            f"no first iteration after {waited_s:.0f} s in the stream; the producer's last sign of "
            f"life: {self.source.sign_of_life()}{'; ' * bool(missing)}{missing}"
        )

    def _train_meanwhile(self) -> None:
        """Training goes on from replay while a lost producer is away."""
        training = self._training
        room = self._extra < self._config.limits.steps_while_lost
        if self._intake.away() and room and training.idle() and training.feed.pacing.warm:
            self._extra += 1
            training.feed.pacing.extra += 1

    # ------------------------------------------------------------ a loss

    def lost_for_good(self) -> str:
        """Why there is no further epoch; asked when all that came is trained on."""
        self.source.wait_gone(GONE_S)
        causes = [self._stalled, self.source.lost() or self._cause]
        return f"the producer was lost: {'; then '.join(filter(None, causes))}{self._in_vain}"

    def after_the_end(self) -> str:
        """What a producer did after its goodbye: nothing is missing, but a failure is told."""
        self.source.wait_gone(GONE_S)
        if lost := self.source.lost():
            self._note_loss(lost)
            return f"nothing is missing, but the producer failed after its goodbye: {lost}"
        return ""

    def _note_loss(self, why: str) -> None:
        if self._noted < self.source.epoch:
            self._noted, self._lost_at = self.source.epoch, time.monotonic()
            self._cause = "" if why == self._stalled else why
            self._journal.write("producer/lost", why=why, epoch=self.source.epoch)
            log.warning("the producer is lost: %s", why)

    def _again(self) -> None:
        """Go on to the next epoch; what has come of the last one stays in the ledger."""
        how, self._extra = self.source.again(), 0
        self._journal.write(
            f"producer/{how}",
            epoch=self.source.epoch,
            stream=self.source.name,
            value=self.source.patience_s,
        )
        self._join(self.source.patience_s)

    def _join(self, patience_s: float) -> None:
        self._joined_at, self._over_at = time.monotonic(), None
        self._patience_s, self._due = patience_s, self._joined_at + patience_s
        self._cause, self._stalled, self._silent = self._cause or self._stalled, "", False
        self._intake.join(self.source.name)
