"""The ledger, which accounts for every (stream, iteration, box) of a run.

Every known box has exactly one outcome:

    before_join   published before any of the run's readers connected
    lost          produced but never received, or lost with its reader (records who and why)
    unread        still in the stream when the run was stopped
    dropped       discarded deliberately (records who and why)
    held_out      became a validation sample
    trained       became a sample that contributed to at least one applied update
    untrained     became a sample that no update used (records why)

The ledger also counts boxes produced, received and transformed, samples drawn and replayed from
the reservoir, and bytes published, read and kept. It does not balance if a box has no outcome or
several, or if a reader counted boxes that were never entered.

Every entry keeps its outcomes, so a contradiction is detected however late it comes. A method that
takes several keys is fastest with a `BoxSet`. `LedgerTable` and `restore_ledger` convert the ledger
to and from arrays for checkpoints.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import repeat
from typing import Any

import numpy as np

from workflow.data.types import Array, Key
from workflow.errors import CheckpointError
from workflow.state.box_sets import BoxSet
from workflow.state.checkpoint import decode_json, encode_json
from workflow.state.ledger_entries import OVER_LIMIT as OVER_LIMIT
from workflow.state.ledger_entries import (
    PRODUCED,
    RECEIVED,
    TRANSFORMED,
    Fates,
    LedgerEntries,
)
from workflow.state.ledger_entries import BoxOutcome as BoxOutcome
from workflow.state.ledger_entries import ByteCounts as ByteCounts
from workflow.state.ledger_entries import LedgerEntry as LedgerEntry
from workflow.state.ledger_entries import format_bytes as format_bytes

# Checkpoints store this text as a key of `Ledger.unnumbered`, so it must not change.
PASSED_OVER = "its queue dropped it, or no reader was there"
# Likewise. It marks a stream of which an unknown number of outputs may be missing.
UNCOUNTED = "written while the run was stopped, by a writer that does not count its outputs"

LEAST_IN_USE = 2048  # see `Ledger`

WAS_TRAINED = (BoxOutcome.TRAINED, "", "")
UPDATE_LOST = (BoxOutcome.UNTRAINED, "run", "its updates were lost with the learners")


@dataclass(frozen=True, kw_only=True)
class Balance:
    """The totals of a ledger."""

    produced: int
    received: int
    transformed: int
    drawn: int
    replayed: int
    fates: Mapping[str, int]
    reasons: Mapping[str, int]  # "lost: transform-1: its process died" -> boxes
    open: tuple[str, ...]  # descriptions of discrepancies; empty if the ledger balances
    unsaved: int = 0  # boxes that left replay in a crash, as no checkpoint had room for them
    is_complete: bool = True  # False if further boxes may have been produced and lost

    @property
    def closed(self) -> bool:
        return not self.open

    def as_dict(self) -> dict[str, Any]:
        return {
            "produced": self.produced,
            "received": self.received,
            "transformed": self.transformed,
            "drawn": self.drawn,
            "replayed": self.replayed,
            **self.fates,
            **({"unsaved": self.unsaved} if self.unsaved else {}),
            **({} if self.is_complete else {"uncounted": UNCOUNTED}),
            "reasons": dict(self.reasons),
            "open": list(self.open),
        }


class Ledger:
    """Tracks every box. The driver updates it from the actors' result metadata.

    `in_use` is the number of boxes that replay can hold, which are trained on again and again.
    """

    def __init__(self, in_use: int | None = None) -> None:
        self.entries = LedgerEntries()
        self.bytes = ByteCounts()  # of the iterations passed on to training
        self.unsaved = 0  # see `Balance`
        # Boxes whose iteration number is unknown or repeated, by (stream, fate, why).
        self.unnumbered: Counter[tuple[str, BoxOutcome, str]] = Counter()
        self._reader_counts: dict[str, int] = {}  # stream -> most boxes that one reader counted
        self._mismatches: list[str] = []
        self._published: dict[str, dict[int, int]] = {}  # stream -> iteration -> position
        self._reported: dict[Key, tuple[BoxOutcome, str]] = {}  # by the producer
        # Boxes that are known to be trained. Most draws are of these, and need no entry.
        self._trained = BoxSet()
        self._trained_limit = 2 * max(in_use or 0, LEAST_IN_USE)

    def _flag(self, keys: Iterable[Key], added: int) -> None:
        self.entries.change(keys, lambda flags, fates: (flags | added, fates))

    def _change_fates(self, keys: Iterable[Key], change: Callable[[Fates], Fates]) -> BoxSet:
        return self.entries.change(keys, lambda flags, fates: (flags, change(fates)))

    def produced(self, key: Key) -> None:
        self._flag([key], PRODUCED)

    def published(self, key: Key) -> None:
        """Enter a box from its producer's journal. Call this in the order of the stream."""
        if not self.entries.is_produced(key):
            self.produced(key)
        places = self._published.setdefault(key.stream, {})
        places.setdefault(key.iteration, len(places))

    def reader_counted(self, stream: str, boxes: int) -> None:
        """Record how many boxes one reader has seen since it opened the stream."""
        self._reader_counts[stream] = max(self._reader_counts.get(stream, 0), boxes)

    def forget_reader_counts(self, stream: str) -> None:
        """Undo `reader_counted`, because the readers were in another file."""
        self._reader_counts.pop(stream, None)

    def reconcile(self) -> None:
        """Compare the entries with the readers' own counts; a shortfall keeps the ledger open.

        Call this before entering the producer's journal, which would fill the holes.
        """
        known = Counter[str]()
        for stream, _, boxes in self.entries.counted():
            known[stream] += boxes
        for (stream, fate, _), boxes in self.unnumbered.items():
            known[stream] += boxes if fate is BoxOutcome.DROPPED else 0  # no reader saw the others
        self._mismatches = [
            f"{stream}: a reader counted {boxes} boxes, but the ledger has {known[stream]}"
            for stream, boxes in self._reader_counts.items()
            if boxes > known[stream]
        ]

    def undelivered(self, key: Key, fate: BoxOutcome, *, why: str) -> None:
        """Record the producer's outcome for an undelivered box, used if it never arrives."""
        self.produced(key)
        self._reported[Key(*key)] = fate, why

    def received(self, key: Key) -> None:
        """Record that a transform actor read a box, which implies that it was produced."""
        self._flag([key], PRODUCED | RECEIVED)

    def sampled(self, keys: Iterable[Key]) -> None:
        """Record that boxes were received and transformed."""
        self._flag(keys, PRODUCED | RECEIVED | TRANSFORMED)

    def dropped(self, keys: Iterable[Key], *, by: str, why: str) -> None:
        """Record that boxes were received and discarded."""
        outcome = BoxOutcome.DROPPED, by, why
        added = PRODUCED | RECEIVED
        self.entries.change(keys, lambda flags, fates: (flags | added, (*fates, outcome)))

    def held_out(self, keys: Iterable[Key]) -> None:
        """Record that samples are used for validation."""
        self._change_fates(keys, lambda fates: (*fates, (BoxOutcome.HELD_OUT, "", "")))

    def transformed(self, key: Key, *, kept: bool = True) -> None:
        if kept:
            self._flag([key], TRANSFORMED)
        else:
            self.entries.change([key], lambda flags, fates: (flags & ~TRANSFORMED, fates))

    def end(self, key: Key, fate: BoxOutcome, *, by: str = "", why: str = "") -> None:
        """Record a box's outcome. Give `by` and `why` for LOST, DROPPED and UNTRAINED."""
        self._change_fates([key], lambda fates: (*fates, (fate, by, why)))

    def trained(self, now: Iterable[Key], replayed: Iterable[Key]) -> list[Key]:
        """Record the recent and replayed samples of an applied update; return those first used."""
        older = [*map(Key._make, replayed)]
        keys = [*map(Key._make, now), *older]
        first_used = set(self.trained_on(keys, drawn=len(keys), replayed=len(older)))
        return [key for key in dict.fromkeys(keys) if key in first_used]

    def trained_on(self, keys: Iterable[Key], *, drawn: int, replayed: int) -> BoxSet:
        """Like `trained`, given the counts. `keys` may omit samples that were trained on before."""
        self.entries.drawn += drawn
        self.entries.replayed += replayed
        if len(self._trained.masks) > self._trained_limit:
            self._trained = BoxSet()
        new = BoxSet.of(keys) - self._trained
        self._trained |= new
        return self._change_fates(
            new, lambda fates: fates if WAS_TRAINED in fates else (*fates, WAS_TRAINED)
        )

    def withdraw(self, first_used: Iterable[Key], *, drawn: int, replayed: int) -> None:
        """Undo `trained` for an update that was lost, given its result and its sample counts."""
        self.entries.drawn -= drawn
        self.entries.replayed -= replayed
        self._trained = BoxSet()
        self._change_fates(
            first_used, lambda fates: tuple(UPDATE_LOST if f == WAS_TRAINED else f for f in fates)
        )

    def untrained(self, keys: Iterable[Key], *, by: str, why: str) -> None:
        """Mark discarded samples as untrained, unless they already have an outcome."""
        self._change_fates(keys, lambda fates: fates or ((BoxOutcome.UNTRAINED, by, why),))

    def readmit(self, keys: Iterable[Key]) -> None:
        """Withdraw the outcome UNTRAINED of samples that are drawn again after a rollback."""
        self._change_fates(
            keys, lambda fates: tuple(f for f in fates if f[0] is not BoxOutcome.UNTRAINED)
        )

    def without_end(self) -> list[Key]:
        """Return the boxes that have no outcome yet."""
        return [key for key, _ in self.entries.select(lambda entry: not entry.fates)]

    def settle(
        self,
        *,
        default_why: str,
        by_stream: Mapping[str, str] | None = None,
        unread: str | None = None,
    ) -> None:
        """Assign outcomes to unreceived boxes and unused samples at the end of a run.

        Outcomes reported by the producer take precedence. Otherwise, boxes before a stream's first
        received iteration are BEFORE_JOIN, and those in gaps or after the last one are LOST.

        Args:
            default_why: The reason for boxes lost after the last received iteration.
            by_stream: Overrides of `default_why`, by stream name.
            unread: The stream of a cleanly stopped run. Its remaining boxes are UNREAD, not LOST.
        """
        first: dict[str, int] = {}
        last: dict[str, int] = {}
        keys = self.without_end()
        for stream in {key.stream for key in keys if not self.entries[key].received}:
            received = self.entries.iterations(stream, received=True).tolist()
            if (places := self._published.get(stream)) is not None:
                received = [*map(places.get, received, repeat(len(places)))]
            if received:
                first[stream] = min(received)
                last[stream] = max(received)
        for key in keys:
            entry = self.entries[key]
            place = self._place(key)
            gap = place < last.get(key.stream, place)
            fate, why = self._reported.get(key, (BoxOutcome.LOST, ""))
            if entry.transformed:
                self.end(
                    key,
                    BoxOutcome.UNTRAINED,
                    by="run",
                    why="no update had used it when the run ended",
                )
            elif entry.received:
                continue  # received without an outcome: `balance` reports the discrepancy
            elif key.stream == unread and fate is BoxOutcome.LOST and not gap:
                self.end(key, BoxOutcome.UNREAD)
            elif key in self._reported:
                self.end(key, fate, by="stream", why=why)
            elif place < first.get(key.stream, place):
                self.end(key, BoxOutcome.BEFORE_JOIN)
            else:
                why = (by_stream or {}).get(key.stream, default_why)
                self.end(key, BoxOutcome.LOST, by="stream", why=PASSED_OVER if gap else why)

    def _place(self, key: Key) -> int:
        """Return a box's place in the producer's order, or else its iteration number."""
        places = self._published.get(key.stream)
        return key.iteration if places is None else places.get(key.iteration, len(places))

    def balance(self) -> Balance:
        """Compute the totals and list all discrepancies."""
        fates = Counter({fate.value: 0 for fate in BoxOutcome})
        reasons: Counter[str] = Counter()
        wrong = [*self._mismatches]
        for (_, fate, why), boxes in self.unnumbered.items():
            fates[fate.value] += boxes
            if why and boxes:
                reasons[f"{fate.value}: stream: {why}"] += boxes
        produced = self.unnumbered.total()
        received = 0
        transformed = 0
        for _, entry, boxes in self.entries.counted():
            produced += boxes * entry.produced
            received += boxes * entry.received
            transformed += boxes * entry.transformed
            for fate, by, why in entry.fates:
                fates[fate.value] += boxes
                if by or why:
                    reasons[f"{fate.value}: {by}: {why}"] += boxes
        for key, entry in self.entries.select(_problem):
            wrong.append(f"{key.stream} iteration {key.iteration} box {key.box}: {_problem(entry)}")
        return Balance(
            produced=produced,
            received=received,
            transformed=transformed,
            drawn=self.entries.drawn,
            replayed=self.entries.replayed,
            fates=dict(fates),
            reasons=dict(reasons),
            open=tuple(wrong),
            unsaved=self.unsaved,
            is_complete=not any(why == UNCOUNTED for *_, why in self.unnumbered),
        )


def _problem(entry: LedgerEntry) -> str:
    """Describe an entry's inconsistency, or return "" if it has none."""
    if not entry.fates:
        return "has no outcome"
    if len(entry.fates) > 1:
        return "has several outcomes: " + ", ".join(fate.value for fate, _, _ in entry.fates)
    fate = entry.fates[0][0]
    made_sample = fate in (BoxOutcome.HELD_OUT, BoxOutcome.TRAINED, BoxOutcome.UNTRAINED)
    if made_sample != entry.transformed:
        return f"ended as {fate.value} but transformed is {entry.transformed}"
    if fate is BoxOutcome.BEFORE_JOIN and entry.received:
        return "ended as before_join but was received"
    if entry.transformed and not entry.received:
        return "was transformed but never received"
    return ""


class LedgerTable:
    """Encodes a ledger for checkpoints."""

    def of(self, ledger: Ledger) -> dict[str, Array]:
        """Return the ledger as arrays.

        "pages", "page_bytes" and "draws" (2,) hold the entries. "streams" and "ends" are JSON
        lookup tables, and "bytes" has shape (3,).
        """
        entries = ledger.entries
        pages = entries.packed().state()
        ends = [[(fate.value, by, why) for fate, by, why in end] for end in entries.ends]
        return {
            **pages,
            "draws": np.array([entries.drawn, entries.replayed], np.int64),
            **({"unsaved": np.array(ledger.unsaved, np.int64)} if ledger.unsaved else {}),
            "streams": encode_json([*entries.streams]),
            "ends": encode_json(ends),
            "bytes": np.array([*vars(ledger.bytes).values()], np.int64),
        }


def restore_ledger(
    ledger: Ledger,
    state: Mapping[str, Array],
    *,
    until: Callable[[Key], bool],
    accepts_all: Callable[[str, int, int], bool] = lambda stream, first, last: False,
) -> set[Key]:
    """Load `LedgerTable.of` arrays into an empty ledger, and return the boxes that were left out.

    Args:
        ledger: The ledger to fill.
        state: The arrays.
        until: Whether to keep a box.
        accepts_all: Whether `until` is certain to keep every box in a range of iterations.
    """
    try:
        streams = decode_json(state["streams"])
        ends = decode_json(state["ends"])
        fates = [tuple((BoxOutcome(fate), by, why) for fate, by, why in end) for end in ends]
        ledger.entries.load_packed(state, streams, fates)
        rows = ledger.entries.packed().rows(
            lambda group: not accepts_all(streams[group.stream], group.first, group.last)
        )
        keys = (Key(streams[stream], iteration, box) for stream, iteration, box, _ in rows)
        left_out = {key for key in keys if not until(key)}
        ledger.entries.remove(left_out)
        ledger.unsaved = int(state.get("unsaved", 0))
        ledger.bytes = ByteCounts(
            **dict(zip(vars(ByteCounts()), state["bytes"].tolist(), strict=True))
        )
    except (KeyError, ValueError, IndexError) as e:
        raise CheckpointError(
            "Cannot restore the ledger: one of its arrays is missing or "
            f"invalid (found {sorted(state)}; {e!r}). Use a checkpoint from this Billow version."
        ) from e
    return left_out
