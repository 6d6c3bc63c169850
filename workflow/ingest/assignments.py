"""Strategies that assign the boxes of an iteration to readers. See `protocols.Assignment`.

    transforms: {assignment: Balanced}                    # a bare name is looked up here
    transforms: {assignment: {use: workflow.ingest.assignments:Slabs, axis: y}}

Each is a pure function of (boxes, readers, iteration) that does not depend on the order of boxes or
readers. Boxes are never split, so all records of a box go to the same reader.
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


@dataclass(frozen=True, kw_only=True)
class SameHostFirst:
    """Prefer readers on the host that wrote the box. This is the default.

    A box goes to the reader on its host that has the fewest boxes so far. If its host is unknown or
    has no reader, it goes to the reader with the fewest boxes overall.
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
    """Assign boxes to readers in rotation.

    The first reader varies with the iteration, so leftover boxes are spread evenly over time.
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
    """Balance particle counts by assigning the largest box first, to the least loaded reader.

    Counts come from the iteration's metadata. If any is missing, cell counts are used instead. The
    largest load is at most 4/3 of the optimum (Graham 1969).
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
    """Assign each reader a contiguous slab of the simulation.

    Slabs are cut between boxes. Each differs from an equal share of cells by less than one box.

    Attributes:
        axis: The axis along which the domain is divided.
    """

    axis: Literal["x", "y", "z", "r"]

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
        if self.axis not in box.axes:
            raise DataError(
                f"transforms.assignment: Slabs across {self.axis} need each box's position along "
                f"{self.axis}; box {box.index} has the offset {box.offset}. Choose another axis "
                f"or another assignment."
            )
        return box.offset[box.axes.index(self.axis)]


@dataclass(frozen=True, kw_only=True)
class Broadcast:
    """Assign every box to every reader, and use the first result.

    All readers produce the same sample, because random draws depend only on the seed and the box. A
    box is lost only if all its readers fail. The cost is that all data is sent to every reader.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Deal:
        return {name: _by_index(boxes) for name in _empty_assignment(readers)}


def check_assignment(dealt: Mapping[str, Sequence[Box]], boxes: Sequence[Box], by: object) -> None:
    """Raise ConfigError unless each box is assigned exactly once, or all are broadcast."""
    offered = sorted(box.index for box in boxes)
    hands = [[box.index for box in mine] for mine in dealt.values()]
    if hands and all(sorted(hand) == offered for hand in hands):
        return  # broadcast
    given = sorted(index for hand in hands for index in hand)
    if given != offered:
        raise ConfigError(
            f"transforms.assignment: {type(by).__name__} must assign each of the boxes {offered} "
            f"once, or all of them to every reader, but it assigned {given}."
        )


def _empty_assignment(readers: Mapping[str, str | None]) -> Deal:
    if not readers:
        raise DataError(
            "transforms.assignment: there are no readers to assign boxes to. Start a transform "
            "actor first."
        )
    return {name: [] for name in sorted(readers)}


def _by_index(boxes: Sequence[Box]) -> list[Box]:
    return sorted(boxes, key=lambda box: box.index)


def _in_order(dealt: Deal) -> Deal:
    return {name: _by_index(mine) for name, mine in dealt.items()}


def _weights(boxes: Sequence[Box]) -> dict[int, int]:
    """Return particle counts by box index, or cell counts if any particle count is unknown."""
    counts = {box.index: box.particles for box in boxes}
    known = {index: n for index, n in counts.items() if n is not None}
    return known if len(known) == len(counts) else {box.index: _cells(box) for box in boxes}


def _cells(box: Box) -> int:
    """Return the cell count of a box; at least 1, because an empty box still takes work."""
    return max(1, math.prod(box.extent))
