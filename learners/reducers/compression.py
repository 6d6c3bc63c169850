"""Sparsification with error feedback, to reduce the traffic of an all-reduce.

Only the largest values are sent. The rest are added to the next step's values, so they are delayed
but not lost (Gupta et al. 2021, "DCT", arXiv 2010.08899).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.protocols import Compression
from workflow.data.types import Array
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class HardThreshold:
    """Send only the values whose magnitude reaches a periodically recomputed threshold.

    Computing the threshold takes a partial sort; applying it takes one comparison per value. The
    fraction sent drifts between refreshes; see `density` in the journal's reduce/update events.

    Attributes:
        density: Fraction of values sent when the threshold is computed.
        refresh: Steps between threshold updates.
    """

    density: float = 0.01
    refresh: int = 1000

    def __post_init__(self) -> None:
        if not 0 < self.density <= 1 or self.refresh < 1:
            raise ConfigError(
                f"HardThreshold requires 0 < density <= 1 and refresh >= 1, got {self}."
            )

    def compress(
        self, values: Array, memory: Mapping[str, Array], *, step: int
    ) -> tuple[Array, Mapping[str, Array]]:
        """Return the indices to send and the new state. See workflow/data/protocols.py."""
        size = np.abs(values)
        threshold = memory.get("threshold")
        if threshold is None or step % self.refresh == 0:
            stay = min(len(values) - 1, int((1 - self.density) * len(values)))
            threshold = np.partition(size, stay)[stay]
        places = np.flatnonzero((size >= threshold) & (size > 0))
        left = values.copy()
        left[places] = 0
        return places, {"left": left, "threshold": np.asarray(threshold)}


def sparsify(
    compression: Compression, values: Array, memory: Mapping[str, Array], *, step: int
) -> tuple[Array, float, Mapping[str, Array]]:
    """Compress a gradient (d,) plus its residual; return it, its density and the new state."""
    total = (values + memory.get("left", 0)).astype(np.float32, copy=False)
    places, memory = compression.compress(total, memory, step=step)
    kept = np.zeros_like(total)
    kept[places] = total[places]
    return kept, len(places) / len(total), memory


@dataclass(frozen=True, kw_only=True)
class SparseChunk:
    """A chunk of a sum, stored as indices and values."""

    size: int
    places: Array  # ascending
    values: Array  # float64


def split_chunks(places: Array, values: Array, *, size: int, pieces: int) -> list[SparseChunk]:
    """Split a sparse vector at the same boundaries as np.array_split."""
    ends = np.cumsum([len(part) for part in np.array_split(np.empty(size, dtype=bool), pieces)])
    begin = 0
    cuts = []
    for end in ends.tolist():
        inside = slice(*np.searchsorted(places, [begin, end]))
        cuts.append(
            SparseChunk(size=end - begin, places=places[inside] - begin, values=values[inside])
        )
        begin = end
    return cuts


def sum_chunks(values: Sequence[SparseChunk]) -> SparseChunk:
    """Sum sparse chunks in the given order."""
    places, which = np.unique(np.concatenate([v.places for v in values]), return_inverse=True)
    summed = np.bincount(
        which, weights=np.concatenate([v.values for v in values]), minlength=len(places)
    )
    return SparseChunk(size=values[0].size, places=places, values=summed)


def add_chunks(chunks: Sequence[Any]) -> Any:
    """Sum dense or sparse chunks in the given order."""
    if isinstance(chunks[0], SparseChunk):
        return sum_chunks(chunks)
    total = np.array(chunks[0])
    for chunk in chunks[1:]:
        total += chunk
    return total


def to_dense(value: SparseChunk) -> Array:
    """Convert a sparse chunk to a dense float64 array."""
    whole = np.zeros(value.size)
    whole[value.places] = value.values
    return whole
