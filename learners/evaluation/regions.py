"""Classify the boxes of a shear flow into two bulk flows and the vortex layers between them.

Boxes with the same interval along the shear axis form a slab. A slab is in a vortex layer if it
contains or touches a plane at which u_x reverses, and in the bulk if its neighbours on both sides
show that it does not. Any other slab is `UNKNOWN`, so missing boxes never create a layer.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from workflow.data.types import Key, Sample, Span
from workflow.scoring.mixing import MIXED, counter_fraction

BULK = {1: "bulk, to +x", -1: "bulk, to -x"}  # by direction
LAYER = {1: "vortex layer 1", -1: "vortex layer 2"}  # by the direction below the plane
UNKNOWN = "unknown"
ONE_WAY = 0.5  # a mean u_x below this fraction of the RMS momentum is no net flow
ON_FACE_CELLS = 0.5  # a plane counts as on a slab's face within this distance
ON_FACE_SHARE = 0.05  # and within this share of the slab's width
ONE_SIDED = 4.0  # vortices on a face do not mix one side this many times more than the other
DOWN, UP = -1, 1


def regions(samples: Sequence[Sample], cloud: str) -> dict[Key, str]:
    """Return the region of each sample: a name from `BULK` or `LAYER`, or `UNKNOWN`.

    A box's region is constant in time. Each stream and ensemble member is classified separately.
    The samples must not have been reflected in u_x.

    Args:
        samples: Any subset of the boxes and iterations, in any order.
        cloud: The name of their array (points, features), whose first columns are the momentum.
    """
    simulations = defaultdict(list)
    for sample in samples:
        member = sample.member.index if sample.member else None
        simulations[sample.stream, member].append(sample)
    found: dict[Key, str] = {}
    for simulation in simulations.values():
        found |= _classify(simulation, cloud)
    return found


def region_sort_key(name: str) -> tuple[bool, str]:
    """Sort bulk regions before vortex layers."""
    return name.startswith("vortex"), name


def _classify(samples: Sequence[Sample], cloud: str) -> dict[Key, str]:
    """Name the region on which all axes agree that could be the shear axis."""
    flows = {sample.key: _Flow.of_sample(sample, cloud) for sample in samples}
    boxes = defaultdict(list)
    for sample in samples:
        boxes[tuple(sample.box.spans.items())].append(flows[sample.key])
    names: dict[Key, set[str]] = {sample.key: set() for sample in samples}
    for axis in set.intersection(*(set(dict(place)) for place in boxes)):
        in_slab: dict[Span, list[_Flow]] = defaultdict(list)
        directions = defaultdict(set)
        for place, of_box in boxes.items():
            span = dict(place)[axis]
            in_slab[span] += of_box
            directions[span].add(_Flow.pooled(of_box).direction)
        if any({1, -1} <= found for found in directions.values()):
            continue  # the flow reverses along another axis
        profile = _Profile([_Slab(span, _Flow.pooled(in_slab[span])) for span in in_slab])
        by_span = profile.regions()
        for sample in samples:
            names[sample.key].add(by_span[sample.box.spans[axis]])
    return {key: found.pop() if len(found) == 1 else UNKNOWN for key, found in names.items()}


@dataclass(frozen=True)
class _Flow:
    """The mean u_x, RMS momentum and counter-streaming fraction of some samples."""

    mean: float
    rms: float
    counter: float
    iterations: frozenset[int]

    @classmethod
    def of_sample(cls, sample: Sample, cloud: str) -> _Flow:
        momenta = sample.arrays[cloud][:, :3].astype(np.float64)
        return cls(
            mean=float(momenta[:, 0].mean()),
            rms=float(np.sqrt(np.square(momenta).sum(axis=1).mean())),
            counter=float(counter_fraction(momenta[:, 0])),
            iterations=frozenset([sample.iteration]),
        )

    @classmethod
    def pooled(cls, flows: Sequence[_Flow]) -> _Flow:
        mean, rms, counter = np.mean([(f.mean, f.rms, f.counter) for f in flows], axis=0).tolist()
        return cls(mean, rms, counter, frozenset().union(*(flow.iterations for flow in flows)))

    @property
    def direction(self) -> int:
        """The sign of the net flow, or 0 if there is none."""
        return int(np.sign(self.mean)) if abs(self.mean) > ONE_WAY * self.rms else 0


@dataclass(frozen=True)
class _Slab:
    span: Span
    flow: _Flow

    @property
    def counter_cells(self) -> float:
        """The width that its counter-streaming particles would fill."""
        return self.flow.counter * (self.span.high - self.span.low)

    def hides_plane_from(self, neighbour: _Slab) -> bool:
        """Return whether the plane between two opposite flows lies inside this slab."""
        on_face = min(ON_FACE_CELLS, ON_FACE_SHARE * (self.span.high - self.span.low))
        return self.counter_cells > max(on_face, ONE_SIDED * neighbour.counter_cells)


class _Profile:
    """The slabs along one axis. It is not known whether the domain is periodic."""

    def __init__(self, slabs: Sequence[_Slab]) -> None:
        self._slabs = sorted(slabs, key=lambda slab: slab.span[:2])
        self._by_low = {slab.span.low: slab for slab in self._slabs}
        self._by_high = {slab.span.high: slab for slab in self._slabs}
        directions = {slab.flow.direction for slab in slabs}
        self._reverses = {1, -1} <= directions
        self._thermal = min(slab.flow.counter for slab in slabs)  # counter-streaming without shear
        self._size = self._slabs[0].span.size
        if self._size is None and self._reverses:
            self._size = max(self._by_high)

    def regions(self) -> dict[Span, str]:
        return {slab.span: self._region(slab) for slab in self._slabs}

    def _region(self, slab: _Slab) -> str:
        direction = slab.flow.direction
        if not direction:
            return self._layer_around(slab)
        below, above = self._touches_plane(slab, DOWN), self._touches_plane(slab, UP)
        if below:
            return LAYER[-direction]
        if above:
            return LAYER[direction]
        may_contain_planes = not self._reverses and slab.flow.counter > MIXED
        if below is None or above is None or may_contain_planes:
            return UNKNOWN
        return BULK[direction]

    def _layer_around(self, slab: _Slab) -> str:
        """Name a slab without net flow. It is in a layer if it mixes two opposite flows."""
        below, above = self._next_flow(slab, DOWN), self._next_flow(slab, UP)
        if below is None or above is None or below.direction == above.direction:
            return UNKNOWN
        at_rest = slab.flow.rms < ONE_WAY * min(below.rms, above.rms)
        return UNKNOWN if at_rest else LAYER[below.direction]

    def _touches_plane(self, slab: _Slab, side: int) -> bool | None:
        """Return whether a plane lies in or on one side of a flowing slab, or None if unknown."""
        neighbour = self._neighbour(slab, side)
        if neighbour is None:
            return None
        if neighbour.flow.direction == slab.flow.direction:
            return False
        if not neighbour.flow.direction:
            return None if self._layer_around(neighbour) == UNKNOWN else False
        if neighbour.hides_plane_from(slab):
            # If the neighbour was seen at other times, its vortices may just have grown.
            return False if neighbour.flow.iterations <= slab.flow.iterations else None
        is_mixed = slab.flow.counter > self._thermal + MIXED
        if self._is_at_border(slab, side) and not is_mixed:
            return None  # the border may be a wall
        return True

    def _next_flow(self, slab: _Slab, side: int) -> _Flow | None:
        """Return the nearest net flow on one side, unless a slab before it is missing."""
        for _ in self._slabs:
            neighbour = self._neighbour(slab, side)
            if neighbour is None:
                return None
            if neighbour.flow.direction:
                return neighbour.flow
            slab = neighbour
        return None

    def _neighbour(self, slab: _Slab, side: int) -> _Slab | None:
        """Return the slab that shares a face, or that would if the domain were periodic."""
        if self._is_at_border(slab, side):
            return self._by_low.get(0) if side == UP else self._by_high.get(self._size or 0)
        return self._by_low.get(slab.span.high) if side == UP else self._by_high.get(slab.span.low)

    def _is_at_border(self, slab: _Slab, side: int) -> bool:
        return slab.span.high == self._size if side == UP else slab.span.low == 0
