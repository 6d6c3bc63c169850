"""Which particles of a box are read where not all are wanted: a few ranges, spread over the box.

A stream moves contiguous ranges, a request each, and particles lie sorted by cell or supercell: one
range alone is one place in the box. Many short ones, drawn by strata, are nearly a uniform draw.
How nearly, and what a request costs: `billow bench ranges`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from workflow.errors import ConfigError
from workflow.types import Array, Key

Ranges = Sequence[tuple[int, int]]  # first particle and how many: ascending, apart
# box, species, its particles there; None: all. Picklable: it may be asked in another process
Draw = Callable[[Key, str, int], Ranges | None]


@dataclass(frozen=True, kw_only=True)
class RangeSampling:
    """So many `particles` of a species in a box, in so many `ranges`."""

    particles: int
    ranges: int

    def __post_init__(self) -> None:
        if not 1 <= self.ranges <= self.particles:
            raise ConfigError(
                f"ranges: wanted from 1 to as many as there are particles to read "
                f"({self.particles}), got {self.ranges}."
            )

    def draw(self, count: int, rng: np.random.Generator) -> Ranges | None:
        """Ranges of `count` particles; None where the box has no more than are wanted.

        The particles, as a ring, are cut into equal strata, and each has a range at a random place.
        Then the ring is turned by a random angle: every particle is drawn equally often.
        """
        if count <= self.particles:
            return None
        cuts = np.arange(self.ranges + 1)
        wanted = np.diff(cuts * self.particles // self.ranges)  # (ranges,)
        spare = np.diff(cuts * (count - self.particles) // self.ranges)  # (ranges,)
        strata = np.cumsum(wanted + spare) - wanted - spare
        starts = (strata + rng.integers(spare + 1) + rng.integers(count)) % count
        parts = []
        for start, length in zip(starts.tolist(), wanted.tolist(), strict=True):
            over = max(start + length - count, 0)  # what lies beyond the end lies at the beginning
            parts += [(start, length - over), (0, over)]
        return sorted(part for part in parts if part[1])


def select_ranges(array: Array, ranges: Ranges | None) -> Array:
    """The particles of these ranges; a constant component stays one."""
    if ranges is None:
        return array
    if not any(array.strides):
        return array[: sum(length for _, length in ranges)]
    return np.concatenate([array[start : start + length] for start, length in ranges])
