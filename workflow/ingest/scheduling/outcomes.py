"""Enter what became of each box into the ledger and the journal, so that the two agree."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from workflow.data.types import QUIET, DropKind, Dropped, Key
from workflow.ingest.actors.transform_actor import BY_CHOICE
from workflow.state.box_sets import BoxSet
from workflow.state.journal import Journal
from workflow.state.ledger import BoxOutcome, ByteCounts, Ledger

log = logging.getLogger(__name__)

MAX_WARNINGS = 5  # distinct drop reasons that are logged; the summary has all of them
NO_VALID_BOX = "non-finite: no box has a valid cell any longer"
BY_STREAM_JOIN = "partner"  # `Dropped.by` for boxes that a secondary stream lacks


class OutcomeLog:
    """Records the outcomes of boxes.

    Attributes:
        received: Number of boxes that readers returned a result for.
        samples: How many of those gave a sample.
        unusable: How many of those were dropped for a defect, which `limits.max_dropped` bounds.
    """

    def __init__(self, ledger: Ledger, journal: Journal) -> None:
        self._ledger = ledger
        self._journal = journal
        self.received = 0
        self.samples = 0
        self.unusable = 0
        self._valid_boxes = 0  # a bit for each that has given a sample since it was last land
        self._has_blown_up = False
        self._warned: set[tuple[str, str]] = set()

    def transformed(self, keys: BoxSet) -> None:
        """Record that boxes were read and gave samples."""
        self._ledger.sampled(keys)
        self._valid_boxes |= keys.indices()
        self.received += len(keys)
        self.samples += len(keys)

    def dropped(self, dropped: Sequence[Dropped]) -> None:
        """Record boxes for which a reader or the time window returned no sample."""
        self.received += len(dropped)
        self.discarded(dropped)

    def refused(self, keys: Sequence[Key], why: str, *, were_transformed: bool) -> None:
        """Record boxes that do not fit the model's contract."""
        for key in keys:
            self._ledger.transformed(key, kept=False)
        record = self.discarded if were_transformed else self.dropped
        record([Dropped(key=key, by="contract", reason=why) for key in keys])

    def discarded(self, dropped: Sequence[Dropped]) -> None:
        """Record boxes that the driver drops without a result. The journal gets a line a reason."""
        by_reason: dict[tuple[str, str, DropKind], list[Key]] = {}
        for item in dropped:
            by_reason.setdefault((item.by, item.reason, item.kind), []).append(item.key)
        for (by, why, kind), keys in by_reason.items():
            self._ledger.dropped(keys, by=by, why=why)
            if by not in (BY_CHOICE, BY_STREAM_JOIN) and kind not in QUIET:
                self._warn_once(by, why, keys[0].iteration)
                if kind != "empty":
                    self.unusable += len(keys)
            elif kind == "land" and self._has_lost_all(keys):
                self._warn_once(by, NO_VALID_BOX, keys[0].iteration)
                self.unusable += len(keys)
            self._journal.write(
                "frame/dropped",
                value=len(keys),
                step=keys[0].iteration,
                boxes=[key.box for key in keys],
                stream=keys[0].stream,
                by=by,
                why=why,
            )

    def _has_lost_all(self, land: Sequence[Key]) -> bool:
        """Return whether all boxes that have given samples now lack valid cells."""
        was_valid = bool(self._valid_boxes) or self._has_blown_up
        for key in land:
            self._valid_boxes &= ~(1 << key.box)
        self._has_blown_up = was_valid and not self._valid_boxes
        return self._has_blown_up

    def _warn_once(self, by: str, why: str, iteration: int) -> None:
        if (by, why) not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add((by, why))
            log.warning("%s dropped frames of iteration %d: %s", by, iteration, why)

    def lost(self, key: Key, by: str, why: str) -> None:
        """Record that a box can no longer be read. `by` names the actor that should have."""
        self._ledger.produced(key)  # its iteration was seen, so the box existed
        self._ledger.end(key, BoxOutcome.LOST, by=by, why=why)
        self._journal.write(
            "frame/lost", step=key.iteration, box=key.box, stream=key.stream, by=by, why=why
        )

    def count_bytes(self, moved: ByteCounts, number: int, stream: str) -> None:
        """Add byte counts of the iteration with this number."""
        self._ledger.bytes += moved
        self._journal.write("stream/bytes", step=number, stream=stream, terms=vars(moved))
