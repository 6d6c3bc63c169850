"""Strategies that assign the boxes of an iteration to readers. See `protocols.Assignment`.

    transforms: {assignment: Balanced}                    # a bare name is looked up here
    transforms: {assignment: {use: workflow.ingest.assignments:Slabs, axis: y}}

Each is a pure function of (boxes, readers, iteration) that does not depend on the order of boxes or
readers. Boxes are never split, so all records of a box go to the same reader.
"""

from __future__ import annotations

import heapq
import math
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from workflow.data import plugins
from workflow.data.protocols import Assignment
from workflow.data.types import Box
from workflow.errors import ConfigError, DataError

BoxesByReader = dict[str, list[Box]]  # reader -> boxes, in order of their index


@dataclass(frozen=True, kw_only=True)
class SameHostFirst:
    """Prefer readers on the host that wrote the box. This is the default.

    A box goes to the reader on its host that has the fewest boxes so far. If its host is unknown or
    has no reader, it goes to the reader with the fewest boxes overall.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> BoxesByReader:
        assigned = _empty_assignment(readers)
        by_host: dict[str, list[str]] = {}
        for name in assigned:
            host = readers[name]
            if host is not None:
                by_host.setdefault(host, []).append(name)

        def fewest(names: Sequence[str]) -> list[Box]:
            return assigned[min(names, key=lambda name: (len(assigned[name]), name))]

        remote = []
        for box in _by_index(boxes):
            local = by_host.get(box.host, []) if box.host is not None else []
            if local:
                fewest(local).append(box)
            else:
                remote.append(box)
        loads = sorted((len(own), name) for name, own in assigned.items())  # a heap
        for box in remote:
            load, name = loads[0]
            assigned[name].append(box)
            heapq.heapreplace(loads, (load + 1, name))
        return _in_order(assigned)


@dataclass(frozen=True, kw_only=True)
class RoundRobin:
    """Assign boxes to readers in rotation.

    The first reader varies with the iteration, so leftover boxes are spread evenly over time.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> BoxesByReader:
        assigned = _empty_assignment(readers)
        names = list(assigned)
        first = zlib.crc32(str(iteration).encode())
        for place, box in enumerate(_by_index(boxes)):
            assigned[names[(first + place) % len(names)]].append(box)
        return assigned


@dataclass(frozen=True, kw_only=True)
class Balanced:
    """Balance particle counts by assigning the largest box first, to the least loaded reader.

    Counts come from the iteration's metadata. If any is missing, cell counts are used instead. The
    largest load is at most 4/3 of the optimum (Graham 1969).
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> BoxesByReader:
        assigned = _empty_assignment(readers)
        loads = dict.fromkeys(assigned, 0)
        weights = _weights(boxes)
        for box in sorted(boxes, key=lambda b: (-weights[b.index], b.index)):
            least = min(assigned, key=lambda name: (loads[name], len(assigned[name]), name))
            assigned[least].append(box)
            loads[least] += weights[box.index]
        return _in_order(assigned)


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
    ) -> BoxesByReader:
        assigned = _empty_assignment(readers)
        names = list(assigned)
        cells = {box.index: _cells(box) for box in boxes}
        total = sum(cells.values())
        before = 0
        for box in sorted(boxes, key=lambda b: (self._place(b), b.offset, b.index)):
            middle = before + cells[box.index] / 2
            assigned[names[min(int(middle * len(names) / total), len(names) - 1)]].append(box)
            before += cells[box.index]
        return _in_order(assigned)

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
    ) -> BoxesByReader:
        return {name: _by_index(boxes) for name in _empty_assignment(readers)}


class Dealer:
    """Applies a strategy and checks it. An assignment is reused while it cannot have changed."""

    def __init__(self, strategy: Assignment) -> None:
        self._strategy = strategy
        self._repeats = type(strategy) in (SameHostFirst, Balanced, Slabs, Broadcast)
        self._last: tuple[Sequence[Box], Mapping[str, str | None], BoxesByReader] | None = None

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Mapping[str, Sequence[Box]]:
        """Return each reader's boxes, in the order that the strategy gives them."""
        if self._last is not None and self._last[0] is boxes and self._last[1] == readers:
            return self._last[2]
        assigned = self._strategy.deal(_by_index(boxes), readers, iteration=iteration)
        check_assignment(assigned, boxes, self._strategy)
        if self._repeats and isinstance(boxes, tuple):
            self._last = boxes, dict(readers), {name: [*own] for name, own in assigned.items()}
        return assigned


def check_assignment(
    assigned: Mapping[str, Sequence[Box]], boxes: Sequence[Box], by: object
) -> None:
    """Raise ConfigError unless each box is assigned exactly once, or all are broadcast."""
    expected = sorted(box.index for box in boxes)
    shares = [[box.index for box in own] for own in assigned.values()]
    if shares and all(sorted(share) == expected for share in shares):
        return  # broadcast
    given = sorted(index for share in shares for index in share)
    if given != expected:
        raise ConfigError(
            f"transforms.assignment: {type(by).__name__} must assign each of the boxes {expected} "
            f"once, or all of them to every reader, but it assigned {given}."
        )


def _empty_assignment(readers: Mapping[str, str | None]) -> BoxesByReader:
    if not readers:
        raise DataError(
            "transforms.assignment: there are no readers to assign boxes to. Start a transform "
            "actor first."
        )
    return {name: [] for name in sorted(readers)}


def _by_index(boxes: Sequence[Box]) -> list[Box]:
    return sorted(boxes, key=lambda box: box.index)


def _in_order(assigned: BoxesByReader) -> BoxesByReader:
    return {name: _by_index(own) for name, own in assigned.items()}


def _weights(boxes: Sequence[Box]) -> dict[int, int]:
    """Return particle counts by box index, or cell counts if any particle count is unknown."""
    counts = {box.index: box.particles for box in boxes}
    known = {index: n for index, n in counts.items() if n is not None}
    return known if len(known) == len(counts) else {box.index: _cells(box) for box in boxes}


def _cells(box: Box) -> int:
    """Return the cell count of a box; at least 1, because an empty box still takes work."""
    return max(1, math.prod(box.extent))


def build_assignment(spec: str | Mapping[str, Any]) -> Assignment:
    """Build the value of `transforms.assignment`."""
    built: Assignment = plugins.build_named(spec, __name__, Assignment, "transforms.assignment")
    return built
