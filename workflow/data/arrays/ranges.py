"""Stratified sampling of particle ranges, for reading only some particles of a box.

A stream transfers one contiguous range per request. Particles are sorted by cell or supercell, so a
single range covers only one region of the box, while many short, stratified ranges approximate a
uniform sample. `billow bench ranges` measures the sampling error and the cost per request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from workflow.data.arrays.stored import Array
from workflow.errors import ConfigError

Ranges = Sequence[tuple[int, int]]  # (start, length) pairs, ascending and disjoint
# (key, species, particle count) -> ranges, or None for all. Pickled for use in other processes.
Draw = Callable[[Any, str, int], Ranges | None]


@dataclass(frozen=True, kw_only=True)
class RangeSampling:
    """Selects a subset of a species in a box as contiguous ranges.

    Attributes:
        particles: Number of particles to read.
        ranges: Number of ranges, from 1 to `particles`.
        weighted: Use ranges only where all weights are equal, and read other boxes in full.
        weights: The records that may hold the weights.
    """

    particles: int
    ranges: int
    weighted: bool = False
    weights: tuple[str, ...] = field(default=("weighting",), compare=False)

    def __post_init__(self) -> None:
        if not 1 <= self.ranges <= self.particles:
            raise ConfigError(
                "ranges must be between 1 and the number of particles to read, "
                f"{self.particles} (got {self.ranges})."
            )

    def draw(self, count: int, rng: np.random.Generator) -> Ranges | None:
        """Draw ranges from `count` particles; return None if all of them are needed.

        The indices form a ring of equal strata, each with one randomly placed range. A random
        rotation of the ring gives every particle the same probability of being selected.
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
            over = max(start + length - count, 0)  # wrap around to the start
            parts += [(start, length - over), (0, over)]
        return sorted(part for part in parts if part[1])


def all_equal(weights: Array) -> bool:
    """Return whether all weights (n,) are the same, so that uniform draws are unbiased."""
    return not weights.size or not any(weights.strides) or bool((weights == weights[0]).all())


def select_ranges(array: Array, ranges: Ranges | None) -> Array:
    """Return the given ranges of an array, without materialising a constant component."""
    if ranges is None:
        return array
    if not any(array.strides):
        return array[: sum(length for _, length in ranges)]
    return np.concatenate([array[start : start + length] for start, length in ranges])
