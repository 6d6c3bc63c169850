"""Fewer bytes between reducers: the largest values travel now, all others later.

What stays behind is added to the next step's values (error feedback), so that nothing is lost, only
late. (Gupta et al. 2021, "DCT", arXiv 2010.08899.)
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from workflow.errors import ConfigError
from workflow.types import Array


@dataclass(frozen=True, kw_only=True)
class HardThreshold:
    """Values below a threshold stay behind. It is set anew every `refresh` steps, and only then.

    To set it takes a partial sort of all values; to use it takes one comparison each. In between
    the share that travels drifts: `density` in the journal's reduce/update.
    """

    density: float = 0.01  # share of the values that travels, when the threshold is set
    refresh: int = 1000

    def __post_init__(self) -> None:
        if not 0 < self.density <= 1 or self.refresh < 1:
            raise ConfigError(
                f"HardThreshold: wanted 0 < density <= 1 and refresh of 1 or more, got {self}."
            )

    def compress(
        self, values: Array, memory: Mapping[str, Array], *, step: int
    ) -> tuple[Array, Mapping[str, Array]]:
        """Places of the values that travel, and the new memory. See workflow/protocols.py."""
        size = np.abs(values)
        threshold = memory.get("threshold")
        if threshold is None or step % self.refresh == 0:
            stay = min(len(values) - 1, int((1 - self.density) * len(values)))
            threshold = np.partition(size, stay)[stay]
        places = np.flatnonzero((size >= threshold) & (size > 0))
        left = values.copy()
        left[places] = 0
        return places, {"left": left, "threshold": np.asarray(threshold)}


@dataclass(frozen=True, kw_only=True)
class SparseChunk:
    """A piece of a sum, of which most values are zero."""

    size: int
    places: Array  # ascending
    values: Array  # float64


def split_chunks(places: Array, values: Array, *, size: int, pieces: int) -> list[SparseChunk]:
    """As np.array_split cuts a whole one."""
    ends = np.cumsum([len(part) for part in np.array_split(np.empty(size, dtype=bool), pieces)])
    begin, cuts = 0, []
    for end in ends.tolist():
        inside = slice(*np.searchsorted(places, [begin, end]))
        cuts.append(
            SparseChunk(size=end - begin, places=places[inside] - begin, values=values[inside])
        )
        begin = end
    return cuts


def sum_chunks(values: Sequence[SparseChunk]) -> SparseChunk:
    """The sum, added in the given order."""
    places, which = np.unique(np.concatenate([v.places for v in values]), return_inverse=True)
    summed = np.bincount(
        which, weights=np.concatenate([v.values for v in values]), minlength=len(places)
    )
    return SparseChunk(size=values[0].size, places=places, values=summed)


def to_dense(value: SparseChunk) -> Array:
    """With its zeros."""
    whole = np.zeros(value.size)
    whole[value.places] = value.values
    return whole
