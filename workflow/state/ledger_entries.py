"""The ledger's counts of bytes, and its entries, which change for a whole set of boxes at once.

All entries are rows of a `PackedMap`. Those of recently used iterations are also cached as one bit
mask per distinct entry, and changes are written back in bulk.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, partial

import numpy as np

from workflow.data.types import Array, Key
from workflow.state.box_sets import SPAN, BoxSet, Span, locate
from workflow.state.packed_map import PackedMap

PRODUCED, RECEIVED, TRANSFORMED = 1, 2, 4  # flags
FLAG_VALUES = 8  # a packed entry is flags + FLAG_VALUES * the number of its outcomes
ABSENT = -1  # in place of such a value
CACHED = 2048  # spans
UNWRITTEN = 2**16  # changes of boxes, after which they are written back

# Stored ledgers and journals identify this reason for a drop by its text.
OVER_LIMIT = "beyond transforms.boxes_per_actor"


class BoxOutcome(enum.Enum):
    BEFORE_JOIN = "before_join"
    LOST = "lost"
    UNREAD = "unread"
    DROPPED = "dropped"
    HELD_OUT = "held_out"
    TRAINED = "trained"
    UNTRAINED = "untrained"


Outcome = tuple[BoxOutcome, str, str]  # (fate, by whom, why)
Fates = tuple[Outcome, ...]
Change = Callable[[int, Fates], tuple[int, Fates]]  # of an entry's flags and outcomes


@dataclass
class LedgerEntry:
    """The history of one box."""

    produced: bool = False  # reported by the producer, or implied by receiving it
    received: bool = False
    transformed: bool = False
    fates: list[Outcome] = field(default_factory=list)


class LedgerEntries(Mapping[Key, LedgerEntry]):
    """All entries of a ledger. Lookups return copies.

    Attributes:
        changed: The cached boxes that have changed; see `Ledger.take_changed`.
        drawn: The samples in all applied updates, with repeats.
        replayed: Those of them from a reservoir.
        streams: The number of each stream in the packed rows.
        ends: The distinct values of `fates`, by their number.
    """

    def __init__(self) -> None:
        self.changed = BoxSet()
        self.drawn = self.replayed = 0
        self.streams: dict[str, int] = {}
        self.ends: list[Fates] = []
        self._end_numbers: dict[Fates, int] = {}
        self._packed = PackedMap()
        # The mask of each packed value. The least recently used span is first.
        self._cache: OrderedDict[Span, dict[int, int]] = OrderedDict()
        self._unwritten = BoxSet()
        self._unwritten_changes = 0
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Key]:
        names, make = [*self.streams], partial(tuple.__new__, Key)  # thrice as fast as Key()
        for columns in self.packed().pages():
            streams, iterations, boxes = columns[:3].tolist()
            yield from map(
                make, zip(map(names.__getitem__, streams), iterations, boxes, strict=True)
            )

    def __getitem__(self, key: Key) -> LedgerEntry:
        value = self._value(key)
        if value == ABSENT:
            raise KeyError(key)
        return self._entry(value)

    # ------------------------------------------------------------ changes

    def change(self, keys: Iterable[Key], change: Change) -> BoxSet:
        """Apply a function to the entries of boxes, and return the boxes that it has changed.

        An unknown box starts without flags and outcomes.
        """
        changed = BoxSet()
        results: dict[int, int] = {}  # by the earlier value
        for span, wanted in BoxSet.of(keys).masks.items():
            masks = self._cached(span)
            affected = [(value, mask & wanted) for value, mask in masks.items() if mask & wanted]
            for value, mask in affected:
                if value not in results:
                    results[value] = self._encode(*change(*self._decode(value)))
                result = results[value]
                if result == value:
                    continue
                masks[value] ^= mask
                masks[result] = masks.get(result, 0) | mask
                changed.masks[span] = changed.masks.get(span, 0) | mask
                self._unwritten_changes += mask.bit_count()
                if value == ABSENT:
                    self._count += mask.bit_count()
        self.changed |= changed
        self._unwritten |= changed
        if len(self._cache) > CACHED or self._unwritten_changes > UNWRITTEN:
            self._shrink_cache(CACHED // 2)
        return changed

    def remove(self, keys: Collection[Key]) -> None:
        """Remove the entries of known boxes."""
        self._shrink_cache(0)
        self._packed.remove((self.streams[key.stream], key.iteration, key.box) for key in keys)
        self._count -= len(keys)

    def load_packed(
        self, state: Mapping[str, Array], streams: list[str], ends: list[Fates]
    ) -> None:
        """Take over the packed entries of a checkpoint, with the tables that they refer to."""
        self.streams = {name: i for i, name in enumerate(streams)}
        self.ends = ends
        self._end_numbers = {end: i for i, end in enumerate(ends)}
        self.drawn, self.replayed = state["draws"].tolist()
        self._packed.load_state(state)
        self._count = sum(boxes for _, _, boxes in self.counted())

    # ------------------------------------------------------------ queries

    def packed(self) -> PackedMap:
        """Return the rows of all entries."""
        self._write_back()
        return self._packed

    def select(self, wanted: Callable[[LedgerEntry], object]) -> Iterator[tuple[Key, LedgerEntry]]:
        """Yield the wanted entries, decoding only their pages. Do not change any meanwhile."""
        names = [*self.streams]
        shared = cache(self._entry)
        fits = cache(lambda value: bool(wanted(shared(value))))
        for stream, iteration, box, value in self.packed().rows(lambda group: fits(group.value)):
            if fits(value):
                yield Key(names[stream], iteration, box), shared(value)

    def counted(self) -> Iterator[tuple[str, LedgerEntry, int]]:
        """Yield (stream, entry, number of boxes that have it), which cover every box once."""
        names = [*self.streams]
        counts = Counter[tuple[str, int]]()
        for group in self.packed().groups():
            counts[names[group.stream], group.value] += group.rows
        yield from ((stream, self._entry(value), n) for (stream, value), n in counts.items())

    def iterations(self, stream: str, *, received: bool = False) -> Array:
        """Return the sorted iteration numbers of a stream's boxes, or of the received ones."""
        number = self.streams.get(stream)
        flag = RECEIVED * received
        found = [np.empty(0, np.int64)]
        for columns in self.packed().pages(lambda group: group.stream == number):
            some = columns[1, (columns[0] == number) & (columns[3] & flag == flag)]
            found.append(some[np.diff(some, prepend=some[:1] - 1) != 0])
        return np.unique(np.concatenate(found))

    def boxes(self, stream: str, iteration: int) -> list[int]:
        """Return the sorted box indices of one iteration."""
        number = self.streams.get(stream)
        rows = self.packed().rows(lambda g: g.stream == number and g.first <= iteration <= g.last)
        return [row[2] for row in rows if row[:2] == [number, iteration]]

    def is_produced(self, key: Key) -> bool:
        """Return whether a box is known and was produced."""
        flags, _ = self._decode(self._value(key))
        return bool(flags & PRODUCED)

    # ------------------------------------------------------------ internals

    def _value(self, key: Key) -> int:
        span, wanted = locate(key)
        if span in self._cache:
            return next(value for value, mask in self._cache[span].items() if mask & wanted)
        stream, iteration, box = key
        rows = self._packed.between(self.streams.get(stream, -1), iteration, box, box)
        return rows.get(box, ABSENT)

    def _entry(self, value: int) -> LedgerEntry:
        flags, fates = self._decode(value)
        stages = bool(flags & PRODUCED), bool(flags & RECEIVED), bool(flags & TRANSFORMED)
        return LedgerEntry(*stages, [*fates])

    def _decode(self, value: int) -> tuple[int, Fates]:
        if value == ABSENT:
            return 0, ()
        return value % FLAG_VALUES, self.ends[value // FLAG_VALUES]

    def _encode(self, flags: int, fates: Fates) -> int:
        number = self._end_numbers.setdefault(fates, len(self.ends))
        if number == len(self.ends):
            self.ends.append(fates)
        return flags + FLAG_VALUES * number

    def _cached(self, span: Span) -> dict[int, int]:
        """Return a span's masks by value. Each bit is set in exactly one of them."""
        if span in self._cache:
            self._cache.move_to_end(span)
            return self._cache[span]
        name, iteration, number = span
        stream = self.streams.setdefault(name, len(self.streams))
        first = number * SPAN
        masks = self._cache[span] = {}
        for box, value in self._packed.between(stream, iteration, first, first + SPAN - 1).items():
            masks[value] = masks.get(value, 0) | 1 << (box - first)
        masks[ABSENT] = ~sum(masks.values())
        return masks

    def _shrink_cache(self, size: int) -> None:
        self._write_back()
        while len(self._cache) > size:
            span, _ = self._cache.popitem(last=False)
            self.changed.masks.pop(span, None)

    def _write_back(self) -> None:
        if not self._unwritten:
            return
        firsts = []  # for each mask, the row of its bit 0
        masks = []
        for span, unwritten in self._unwritten.masks.items():
            name, iteration, number = span
            for value, mask in self._cache[span].items():
                if mask & unwritten:
                    firsts.append((self.streams[name], iteration, number * SPAN, value))
                    masks.append(mask & unwritten)
        which, bits = _set_bits(masks)
        columns = np.array(firsts, np.int64).T[:, which]
        columns[2] += bits
        self._packed.update(columns)
        self._unwritten = BoxSet()
        self._unwritten_changes = 0


def _set_bits(masks: list[int]) -> tuple[Array, ...]:
    """Return, for each bit that is set, the index of its mask and its position there."""
    width = max(masks).bit_length() // 8 + 1
    joined = b"".join(mask.to_bytes(width, "little") for mask in masks)
    table = np.frombuffer(joined, np.uint8).reshape(-1, width)
    return np.unpackbits(table, axis=1, bitorder="little").nonzero()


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
