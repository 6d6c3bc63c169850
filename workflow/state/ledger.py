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

Only recently used entries are objects. The others are compressed but keep their outcomes, so a
contradiction is detected however late it comes. `LedgerTable` and `restore_ledger` convert the
ledger to and from arrays for checkpoints.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import filterfalse, repeat
from typing import Any

import numpy as np

from workflow.errors import CheckpointError
from workflow.state.checkpoint import decode_json, encode_json
from workflow.state.packed_map import PackedMap
from workflow.types import Array, Key

# Checkpoints store this text as a key of `Ledger.unnumbered`, so it must not change.
PASSED_OVER = "its queue dropped it, or no reader was there"

COLUMNS = 7  # stream, iteration, box, flags, drawn, replayed, ends
PRODUCED, RECEIVED, TRANSFORMED = 1, 2, 4  # flags
FLAG_VALUES = 8  # a packed entry is flags + FLAG_VALUES * the number of its outcomes
RECENT, LEAST_RECENT = 8192, 2048  # bounds on the entries that are kept as objects


class BoxOutcome(enum.Enum):
    BEFORE_JOIN = "before_join"
    LOST = "lost"
    UNREAD = "unread"
    DROPPED = "dropped"
    HELD_OUT = "held_out"
    TRAINED = "trained"
    UNTRAINED = "untrained"


Outcome = tuple[BoxOutcome, str, str]  # (fate, by whom, why)
WAS_TRAINED = (BoxOutcome.TRAINED, "", "")
UPDATE_LOST = (BoxOutcome.UNTRAINED, "run", "its updates were lost with the learners")


@dataclass
class LedgerEntry:
    """The history of one box.

    Only entries from older checkpoints count `drawn` and `replayed`; the ledger keeps totals.
    """

    produced: bool = False  # reported by the producer, or implied by receiving it
    received: bool = False
    transformed: bool = False
    drawn: int = 0
    replayed: int = 0
    fates: list[Outcome] = field(default_factory=list)


def _unpack(flags: int, fates: Iterable[Outcome], drawn: int = 0, replayed: int = 0) -> LedgerEntry:
    stages = bool(flags & PRODUCED), bool(flags & RECEIVED), bool(flags & TRANSFORMED)
    return LedgerEntry(*stages, drawn, replayed, [*fates])


class LedgerEntries(Mapping[Key, LedgerEntry]):
    """All entries of a ledger. Lookups may return copies; use `edit` to change an entry."""

    def __init__(self, in_use: int | None = None) -> None:
        # Beyond this many recent entries, the oldest eighth is packed.
        self._limit = RECENT if in_use is None else min(RECENT, max(LEAST_RECENT, 2 * in_use))
        self.recent: OrderedDict[Key, LedgerEntry] = OrderedDict()  # least recently used first
        self.changed: set[Key] = set()  # recent entries, since the last checkpoint
        self.packed = PackedMap()  # a recent entry supersedes its row here
        self.drawn = self.replayed = 0  # totals, without the counts of recent entries
        self.streams: dict[str, int] = {}
        self.ends: list[tuple[Outcome, ...]] = []  # the distinct values of `fates`
        self._end_numbers: dict[tuple[Outcome, ...], int] = {}
        self._loaded: dict[Key, int] = {}  # packed values of recent entries
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Key]:
        names, make = [*self.streams], partial(tuple.__new__, Key)  # thrice as fast as Key()
        for columns in self.packed.pages():
            streams, iterations, boxes = columns[:3].tolist()
            yield from map(
                make, zip(map(names.__getitem__, streams), iterations, boxes, strict=True)
            )
        yield from (key for key in self.recent if key not in self._loaded)

    def __getitem__(self, key: Key) -> LedgerEntry:
        if key in self.recent:
            return self.recent[key]
        if (value := self._packed_value(key)) is None:
            raise KeyError(key)
        return self._from_value(value)

    def select(self, wanted: Callable[[LedgerEntry], object]) -> Iterator[tuple[Key, LedgerEntry]]:
        """Yield the wanted entries, decoding only their pages. Do not edit entries meanwhile."""
        names = [*self.streams]
        shared = cache(self._from_value)
        fits = cache(lambda value: bool(wanted(shared(value))))
        for stream, iteration, box, value in self.packed.rows(lambda group: fits(group.value)):
            if fits(value) and (key := Key(names[stream], iteration, box)) not in self.recent:
                yield key, shared(value)
        yield from ((key, entry) for key, entry in self.recent.items() if wanted(entry))

    def counted(self) -> Iterator[tuple[str, LedgerEntry, int]]:
        """Yield (stream, entry, number of boxes that have it), which cover every box once."""
        names = [*self.streams]
        counts = Counter[tuple[str, int]]()
        for group in self.packed.groups():
            counts[names[group.stream], group.value] += group.rows
        counts -= Counter((key.stream, value) for key, value in self._loaded.items())
        yield from ((stream, self._from_value(value), n) for (stream, value), n in counts.items())
        yield from ((key.stream, entry, 1) for key, entry in self.recent.items())

    def iterations(self, stream: str, *, received: bool = False) -> Array:
        """Return the sorted iteration numbers of a stream's boxes, or of the received ones."""
        number = self.streams.get(stream)
        flag = RECEIVED * received
        recent = (key for key, entry in self.recent.items() if entry.received or not received)
        found = [np.array([key.iteration for key in recent if key.stream == stream], np.int64)]
        for columns in self.packed.pages(lambda group: group.stream == number):
            some = columns[1, (columns[0] == number) & (columns[3] & flag == flag)]
            found.append(some[np.diff(some, prepend=some[:1] - 1) != 0])
        return np.unique(np.concatenate(found))

    def boxes(self, stream: str, iteration: int) -> list[int]:
        """Return the sorted box indices of one iteration."""
        number = self.streams.get(stream)
        rows = self.packed.rows(lambda g: g.stream == number and g.first <= iteration <= g.last)
        packed = {row[2] for row in rows if row[:2] == [number, iteration]}
        return sorted(packed | {key.box for key in self.recent if key[:2] == (stream, iteration)})

    def is_produced(self, key: Key) -> bool:
        """Return whether a box is known and was produced, without making its entry a recent one."""
        if (entry := self.recent.get(key)) is not None:
            return entry.produced
        return bool((self._packed_value(key) or 0) & PRODUCED)

    def load_packed(
        self, state: Mapping[str, Array], streams: list[str], ends: list[tuple[Outcome, ...]]
    ) -> None:
        """Take over the packed entries of a checkpoint, with the tables that they refer to."""
        self.streams = {name: i for i, name in enumerate(streams)}
        self.ends = ends
        self._end_numbers = {end: i for i, end in enumerate(ends)}
        self.drawn, self.replayed = state["draws"].tolist()
        self.packed.load_state(state)
        self._count = sum(boxes for _, _, boxes in self.counted())

    def remove_packed(self, keys: Collection[Key]) -> None:
        """Remove packed entries that are not recent."""
        self.packed.remove((self.streams[key.stream], key.iteration, key.box) for key in keys)
        self._count -= len(keys)

    def edit(self, key: Key) -> LedgerEntry:
        """Return a box's entry, creating it if needed. It can be changed until the next call."""
        key = key if type(key) is Key else Key(*key)
        self.changed.add(key)
        if (entry := self.recent.get(key)) is not None:
            self.recent.move_to_end(key)
            return entry
        if len(self.recent) >= self._limit:
            self._pack_oldest()
        if (value := self._packed_value(key)) is None:
            entry = LedgerEntry()
            self._count += 1
        else:
            entry = self._from_value(value)
            self._loaded[key] = value
        self.recent[key] = entry
        return entry

    def row(self, key: Key, entry: LedgerEntry) -> tuple[int, ...]:
        """Encode an entry as COLUMNS integers, adding its text to `streams` and `ends`."""
        flags = (
            PRODUCED * entry.produced + RECEIVED * entry.received + TRANSFORMED * entry.transformed
        )
        stream = self.streams.setdefault(key.stream, len(self.streams))
        end = self._end_numbers.setdefault(tuple(entry.fates), len(self.ends))
        if end == len(self.ends):
            self.ends.append(tuple(entry.fates))
        return stream, key.iteration, key.box, flags, entry.drawn, entry.replayed, end

    def _packed_value(self, key: Key) -> int | None:
        return self.packed.get((self.streams.get(key[0], -1), key[1], key[2]))

    def _from_value(self, value: int) -> LedgerEntry:
        return _unpack(value % FLAG_VALUES, self.ends[value // FLAG_VALUES])

    def _pack_oldest(self) -> None:
        values = {}
        for _ in range(self._limit // 8):
            key, entry = self.recent.popitem(last=False)
            self.changed.discard(key)
            stream, iteration, box, flags, drawn, replayed, end = self.row(key, entry)
            self.drawn += drawn
            self.replayed += replayed
            if (value := flags + FLAG_VALUES * end) != self._loaded.pop(key, None):
                values[stream, iteration, box] = value
        self.packed.update(values)


@dataclass(frozen=True, kw_only=True)
class ByteCounts:
    """Data volume at each stage of the pipeline, for the iterations seen."""

    offered: int = 0  # published, counting each iteration once
    read: int = 0  # transferred, summed over all transform actors
    kept: int = 0  # stored in samples

    def __add__(self, other: ByteCounts) -> ByteCounts:
        return ByteCounts(
            offered=self.offered + other.offered,
            read=self.read + other.read,
            kept=self.kept + other.kept,
        )

    def __sub__(self, other: ByteCounts) -> ByteCounts:
        return ByteCounts(
            **{name: size - getattr(other, name) for name, size in vars(self).items()}
        )

    def __str__(self) -> str:
        return ", ".join(f"{format_bytes(size)} {name}" for name, size in vars(self).items())


def format_bytes(size: float) -> str:
    """Format a byte count with decimal units, such as "3.1 GB"."""
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if size < 999.5 or unit == "TB":
            break
        size /= 1000
    return f"{size:.1f} {unit}" if size < 9.95 and unit != "B" else f"{size:.0f} {unit}"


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
            "reasons": dict(self.reasons),
            "open": list(self.open),
        }


class Ledger:
    """Tracks every box. The driver updates it from the actors' result metadata.

    `in_use` is the number of boxes that replay can hold, whose entries change often.
    """

    def __init__(self, in_use: int | None = None) -> None:
        self.entries = LedgerEntries(in_use)
        self.bytes = ByteCounts()  # of the iterations passed on to training
        # Boxes whose iteration number is unknown or repeated, by (stream, fate, why).
        self.unnumbered: Counter[tuple[str, BoxOutcome, str]] = Counter()
        self._reader_counts: dict[str, int] = {}  # stream -> most boxes that one reader counted
        self._mismatches: list[str] = []
        self._published: dict[str, dict[int, int]] = {}  # stream -> iteration -> position
        self._reported: dict[Key, tuple[BoxOutcome, str]] = {}  # by the producer
        # Boxes that are known to be trained. Most draws are of these, and need no entry.
        self._trained: set[Key] = set()
        self._trained_limit = 2 * max(in_use or 0, LEAST_RECENT)

    def take_changed(self) -> set[Key]:
        """Return and reset the set of recent boxes changed since the last call."""
        changed = self.entries.changed
        self.entries.changed = set()
        return changed

    def enter(self, key: Key, entry: LedgerEntry) -> None:
        """Restore a box's entry from a checkpoint."""
        self._trained.discard(key)
        self.entries.edit(key)
        self.entries.recent[key] = entry

    def produced(self, key: Key) -> None:
        self.entries.edit(key).produced = True

    def published(self, key: Key) -> None:
        """Enter a box from its producer's journal. Call this in the order of the stream."""
        if not self.entries.is_produced(key):
            self.produced(key)
        places = self._published.setdefault(key.stream, {})
        places.setdefault(key.iteration, len(places))

    def reader_counted(self, stream: str, boxes: int) -> None:
        """Record how many boxes one reader has seen since it opened the stream."""
        self._reader_counts[stream] = max(self._reader_counts.get(stream, 0), boxes)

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
        entry = self.entries.edit(key)
        entry.produced = entry.received = True

    def sampled(self, key: Key) -> None:
        """Record that a box was received and transformed."""
        entry = self.entries.edit(key)
        entry.produced = entry.received = entry.transformed = True

    def transformed(self, key: Key, *, kept: bool = True) -> None:
        self.entries.edit(key).transformed = kept

    def end(self, key: Key, fate: BoxOutcome, *, by: str = "", why: str = "") -> None:
        """Record a box's outcome. Give `by` and `why` for LOST, DROPPED and UNTRAINED."""
        self.entries.edit(key).fates.append((fate, by, why))

    def trained(self, now: Iterable[Key], replayed: Iterable[Key]) -> list[Key]:
        """Record the recent and replayed samples of an applied update; return those first used."""
        recent = [*map(Key._make, now)]
        older = [*map(Key._make, replayed)]
        return self.trained_on(recent + older, drawn=len(recent + older), replayed=len(older))

    def trained_on(self, keys: Iterable[Key], *, drawn: int, replayed: int) -> list[Key]:
        """Like `trained`, given the counts. `keys` may omit samples that were trained on before."""
        self.entries.drawn += drawn
        self.entries.replayed += replayed
        if len(self._trained) > self._trained_limit:
            self._trained.clear()
        first_used = []
        for key in filterfalse(self._trained.__contains__, keys):
            self._trained.add(key)
            fates = self.entries.edit(key).fates
            if WAS_TRAINED not in fates:
                fates.append(WAS_TRAINED)
                first_used.append(key)
        return first_used

    def withdraw(self, first_used: Iterable[Key], *, drawn: int, replayed: int) -> None:
        """Undo `trained` for an update that was lost, given its result and its sample counts."""
        self.entries.drawn -= drawn
        self.entries.replayed -= replayed
        for key in first_used:
            self._trained.discard(key)
            fates = self.entries.edit(key).fates
            fates[fates.index(WAS_TRAINED)] = UPDATE_LOST

    def untrained(self, keys: Iterable[Key], *, by: str, why: str) -> None:
        """Mark discarded samples as untrained, unless they already have an outcome."""
        for key in keys:
            if not self.entries.edit(key).fates:
                self.end(key, BoxOutcome.UNTRAINED, by=by, why=why)

    def readmit(self, keys: Iterable[Key]) -> None:
        """Withdraw the outcome UNTRAINED of samples that are drawn again after a rollback."""
        for key in keys:
            fates = self.entries.edit(key).fates
            fates[:] = [fate for fate in fates if fate[0] is not BoxOutcome.UNTRAINED]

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
        recent = self.entries.recent.values()
        return Balance(
            produced=produced,
            received=received,
            transformed=transformed,
            drawn=self.entries.drawn + sum(e.drawn for e in recent),
            replayed=self.entries.replayed + sum(e.replayed for e in recent),
            fates=dict(fates),
            reasons=dict(reasons),
            open=tuple(wrong),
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
    """Encodes a ledger for checkpoints. Packed entries are stored as they are."""

    def __init__(self) -> None:
        self._rows: dict[Key, tuple[int, ...]] = {}  # of the previous call

    def of(self, ledger: Ledger) -> dict[str, Array]:
        """Return the ledger as arrays.

        "boxes" (n, 7) holds the recent entries, and "pages", "page_bytes" and "draws" (2,) the
        packed ones. "streams" and "ends" are JSON lookup tables, and "bytes" has shape (3,).
        """
        entries = ledger.entries
        for key in ledger.take_changed():
            self._rows.pop(key, None)
        self._rows = {
            key: self._rows.get(key) or entries.row(key, entry)
            for key, entry in entries.recent.items()
        }
        ends = [[(fate.value, by, why) for fate, by, why in end] for end in entries.ends]
        return {
            "boxes": np.array([*self._rows.values()], np.int64).reshape(-1, COLUMNS),
            **entries.packed.state(),
            "draws": np.array([entries.drawn, entries.replayed], np.int64),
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
        left_out: set[Key] = set()
        if "draws" in state:  # since checkpoint format 3
            ledger.entries.load_packed(state, streams, fates)
            rows = ledger.entries.packed.rows(
                lambda group: not accepts_all(streams[group.stream], group.first, group.last)
            )
            keys = (Key(streams[stream], iteration, box) for stream, iteration, box, _ in rows)
            left_out = {key for key in keys if not until(key)}
            ledger.entries.remove_packed(left_out)
        for stream, iteration, box, flags, drawn, replayed, end in state["boxes"].tolist():
            if until(key := Key(streams[stream], iteration, box)):
                ledger.enter(key, _unpack(flags, fates[end], drawn, replayed))
            else:
                left_out.add(key)
        ledger.bytes = ByteCounts(
            **dict(zip(vars(ByteCounts()), state["bytes"].tolist(), strict=True))
        )
    except (KeyError, ValueError, IndexError) as e:
        raise CheckpointError(
            "Cannot restore the ledger: one of its arrays is missing or "
            f"invalid (found {sorted(state)}; {e!r}). Use a checkpoint from this Billow version."
        ) from e
    return left_out
