"""Assignments: which reader takes which boxes of an iteration. See `protocols.Assignment`.

    transforms: {assignment: Balanced}                    # a bare name is looked up here
    transforms: {assignment: {use: workflow.ingest.assignments:Slabs, axis: y}}

All are pure functions of (boxes, readers, iteration), in whatever order those are given: everybody
who deals the same boxes to the same readers deals them the same way. A box is dealt whole, so that
all records of a box go to the same reader.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from workflow.errors import ConfigError, DataError
from workflow.types import Box

Deal = dict[str, list[Box]]  # reader -> boxes, in order of their index

AXES = "xyz"


@dataclass(frozen=True, kw_only=True)
class SameHostFirst:
    """A box stays on the host of its writer; the others go round. The default.

    A box goes to a reader on its own host, to the one with the fewest boxes so far; a box whose
    host has no reader, or is not known, goes to the reader with the fewest boxes of all.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Deal:
        dealt = _empty_assignment(readers)
        at_home: dict[str, list[str]] = {}
        for name in dealt:
            host = readers[name]
            if host is not None:
                at_home.setdefault(host, []).append(name)

        def fewest(names: Sequence[str]) -> list[Box]:
            return dealt[min(names, key=lambda name: (len(dealt[name]), name))]

        abroad = []
        for box in _by_index(boxes):
            local = at_home.get(box.host, []) if box.host is not None else []
            if local:
                fewest(local).append(box)
            else:
                abroad.append(box)
        for box in abroad:
            fewest(list(dealt)).append(box)
        return _in_order(dealt)


@dataclass(frozen=True, kw_only=True)
class RoundRobin:
    """One box for each reader in turn; who begins changes with the iteration.

    So the reader that takes one box more than the others is another one each time.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Deal:
        dealt = _empty_assignment(readers)
        names = list(dealt)
        turn = zlib.crc32(str(iteration).encode())
        for place, box in enumerate(_by_index(boxes)):
            dealt[names[(turn + place) % len(names)]].append(box)
        return dealt


@dataclass(frozen=True, kw_only=True)
class Balanced:
    """Equal loads: the box with the most particles first, to the reader with the fewest so far.

    Particles are counted from the metadata of the iteration. Where the stream does not tell
    them for every box, cells count in their place. The fullest reader has at most 4/3 of
    the load of the best deal there is (Graham 1969).
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Deal:
        dealt = _empty_assignment(readers)
        loads = dict.fromkeys(dealt, 0)
        weights = _weights(boxes)
        for box in sorted(boxes, key=lambda b: (-weights[b.index], b.index)):
            least = min(dealt, key=lambda name: (loads[name], len(dealt[name]), name))
            dealt[least].append(box)
            loads[least] += weights[box.index]
        return _in_order(dealt)


@dataclass(frozen=True, kw_only=True)
class Slabs:
    """Neighbours together: each reader has one slab of the simulation across `axis`.

    Slabs are cut between boxes, so that the shares of cells are as equal as the boxes allow: each
    differs from its fair share by less than one box.
    """

    axis: Literal["x", "y", "z"]

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Deal:
        dealt = _empty_assignment(readers)
        names = list(dealt)
        cells = {box.index: _cells(box) for box in boxes}
        total, before = sum(cells.values()), 0
        for box in sorted(boxes, key=lambda b: (self._place(b), b.offset, b.index)):
            middle = before + cells[box.index] / 2
            dealt[names[min(int(middle * len(names) / total), len(names) - 1)]].append(box)
            before += cells[box.index]
        return _in_order(dealt)

    def _place(self, box: Box) -> int:
        axis = AXES.index(self.axis)
        if axis >= len(box.offset):
            raise DataError(
                f"transforms.assignment: Slabs across {self.axis} need the place of a box along "
                f"{self.axis}; box {box.index} has the offset {box.offset}. Choose another axis "
                f"or another assignment."
            )
        return box.offset[axis]


@dataclass(frozen=True, kw_only=True)
class Broadcast:
    """Every reader takes every box: of a box, the first answer counts.

    No matter whose it is, for what is drawn depends on the run's seed and the box alone. A box is
    lost only when all its readers are. It costs the transfer of everything to everyone.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Deal:
        return {name: _by_index(boxes) for name in _empty_assignment(readers)}


def check_assignment(dealt: Mapping[str, Sequence[Box]], boxes: Sequence[Box], by: object) -> None:
    """Refuse a deal that is not what `protocols.Assignment` promises; ConfigError says why."""
    offered = sorted(box.index for box in boxes)
    hands = [[box.index for box in mine] for mine in dealt.values()]
    if hands and all(sorted(hand) == offered for hand in hands):
        return  # all to all
    given = sorted(index for hand in hands for index in hand)
    if given != offered:
        raise ConfigError(
            f"transforms.assignment: {type(by).__name__} was to deal each of the boxes {offered} "
            f"once, or all of them to everyone, and dealt {given}."
        )


def _empty_assignment(readers: Mapping[str, str | None]) -> Deal:
    if not readers:
        raise DataError(
            "transforms.assignment: wanted at least one reader to deal boxes to, got none. "
            "Start a transform actor first."
        )
    return {name: [] for name in sorted(readers)}


def _by_index(boxes: Sequence[Box]) -> list[Box]:
    return sorted(boxes, key=lambda box: box.index)


def _in_order(dealt: Deal) -> Deal:
    return {name: _by_index(mine) for name, mine in dealt.items()}


def _weights(boxes: Sequence[Box]) -> dict[int, int]:
    """By box index: particles if all boxes tell, else cells."""
    counts = {box.index: box.particles for box in boxes}
    known = {index: n for index, n in counts.items() if n is not None}
    return known if len(known) == len(counts) else {box.index: _cells(box) for box in boxes}


def _cells(box: Box) -> int:
    """Cells of a box, at least 1: an empty one still has to be looked at."""
    return max(1, math.prod(box.extent))
