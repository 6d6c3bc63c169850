"""A fixed number of particles of a species, drawn at random."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from transforms.records import array_of, weights_path
from workflow.data.arrays.ranges import RangeSampling, all_equal
from workflow.data.contract.particle_names import WEIGHTING, WEIGHTS
from workflow.data.plugins import MAX_PARTICLES, MAX_SIZE, at_most
from workflow.data.types import Array, Dropped, Frame, Unit
from workflow.errors import ConfigError, DataError

BLOCK = 32  # weights per partial sum


@dataclass(frozen=True, kw_only=True)
class Subsample:
    """Sample a fixed number of particles of a species from its physical distribution.

    Macro-particles are drawn in proportion to their weights, so one may appear several times.
    If the weights are equal or absent, the draw is uniform and without replacement. All arrays of
    the species use the same indices.

    With `ranges`, only the sampled particles are transferred, as contiguous ranges at random
    offsets across the box. Every particle remains equally likely, but neighbours in memory are
    correlated in space, so use about 64 ranges for 256 particles and 256 for 4096. Each range
    costs one request per record component, so it always saves bytes but saves time only for boxes
    of a million particles or on slow networks (`billow bench ranges`). Such a transform must
    precede all others that use the species. Drawing by weight also transfers all weights, and reads
    a box in full if they differ.

    Attributes:
        particles: Number of particles to keep.
        species: Particle species.
        short: For a box with too few particles, "drop" drops it and "repeat" samples with
            replacement. Empty boxes are always dropped.
        ranges: Number of ranges to read, or None to read the whole species.
        by: "uniform" ignores the weights. Add them as a column with `PhaseSpace.weight`.
        weights: The record of the weights, such as "w", which later transforms get as "weighting".
            Negative charges count by their magnitude. By default it is "weighting", "weight",
            "weights", "Weight" or "particle_weight".
    """

    particles: int
    species: str = "e"
    short: Literal["drop", "repeat"] = "drop"
    ranges: int | None = None
    by: Literal["weight", "uniform"] = "weight"
    weights: str | None = None

    def __post_init__(self) -> None:
        at_most(self, MAX_PARTICLES, "particles")
        at_most(self, MAX_SIZE, "ranges")
        if self.particles < 1:
            raise ConfigError(f"Subsample.particles must be at least 1, got {self.particles}.")
        if not self.species:
            raise ConfigError("Subsample.species must be a name such as 'e', got ''.")
        if self.short not in ("drop", "repeat"):
            raise ConfigError(f"Subsample.short must be 'drop' or 'repeat', got {self.short!r}.")
        if self.by not in ("weight", "uniform"):
            raise ConfigError(f"Subsample.by must be 'weight' or 'uniform', got {self.by!r}.")
        self.reads()  # validates the number of ranges

    def needs(self) -> tuple[str, ...]:
        return (f"{self.species}/{self.weights}",) if self.weights else ()

    def optional(self) -> tuple[str, ...]:
        if self.weights or self.by == "uniform":
            return ()
        return tuple(f"{self.species}/{name}" for name in WEIGHTS)

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {}

    def fixes(self) -> Mapping[str, int]:
        """Return the fixed particle count that this stage gives its species."""
        return {self.species: self.particles}

    def reads(self) -> Mapping[str, RangeSampling]:
        """Return the range sampling for the species, or {} if it is read in full."""
        if self.ranges is None:
            return {}
        return {
            self.species: RangeSampling(
                particles=self.particles,
                ranges=self.ranges,
                weighted=self.by == "weight",
                weights=(self.weights,) if self.weights else WEIGHTS,
            )
        }

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        prefix = self.species + "/"
        if self.weights:
            frame = _with_weighting(frame, prefix + self.weights, prefix + WEIGHTING)
        paths = [path for path in frame.arrays if path.startswith(prefix)]
        if not paths:
            return Dropped(key=frame.key, by="Subsample", reason=f"missing: species {self.species}")
        count = _count(frame.arrays, paths)
        if count == 0:
            reason = f"empty species {self.species}"
            return Dropped(key=frame.key, by="Subsample", reason=reason, kind="empty")
        if count < self.particles and self.short == "drop":
            reason = f"short box: {count} of {self.particles} particles"
            return Dropped(key=frame.key, by="Subsample", reason=reason)
        weights = frame.arrays.get(weights_path(frame, self.species) or "")
        resampled = dict(frame.resampled)
        uniform = self.by == "uniform" or self.species in resampled
        if uniform or weights is None or all_equal(weights):
            chosen = draw(count, self.particles, rng)
        else:
            chosen, resampled[self.species] = draw_by_weight(weights, self.particles, rng)
        kept = {path: gather(frame.arrays[path], chosen) for path in paths}
        return dataclasses.replace(frame, arrays={**frame.arrays, **kept}, resampled=resampled)


def _with_weighting(frame: Frame, path: str, usual: str) -> Frame:
    """Give the weights at `path` their `usual` path too."""
    weights = array_of(frame, path)
    if weights.max(initial=0) <= 0:
        weights = np.abs(weights)
    units = {**frame.units, usual: frame.units.get(path, Unit(si=1.0))}
    return dataclasses.replace(frame, arrays={**frame.arrays, usual: weights}, units=units)


def draw(count: int, wanted: int, rng: np.random.Generator) -> NDArray[np.int64]:
    """Draw `wanted` sorted indices below `count`, with replacement only if count < wanted.

    With shuffle=False, NumPy avoids a full permutation (Floyd's algorithm for small fractions).
    Sorted indices make the subsequent gathers read memory sequentially.
    """
    if count < wanted:
        return np.sort(rng.integers(count, size=wanted))
    return np.sort(rng.choice(count, size=wanted, replace=False, shuffle=False))


def draw_by_weight(
    weights: Array, wanted: int, rng: np.random.Generator
) -> tuple[NDArray[np.int64], float]:
    """Draw sorted indices by stratified resampling; return them and the total weight.

    Each of `wanted` equal parts of the cumulative weight gets one independent draw, so index i
    appears wanted * w_i / sum(w) times on average. Cumulative sums are slow, so they are formed
    over blocks first, and then only within the blocks that were drawn.

    Raises:
        DataError: A weight is negative or not finite.
    """
    whole = len(weights) // BLOCK * BLOCK
    sums = np.append(
        np.einsum(
            "ij->i", weights[:whole].reshape(-1, BLOCK), dtype=np.float64, casting="same_kind"
        ),
        weights[whole:].sum(dtype=np.float64),
    )
    ends = np.cumsum(sums)
    total = float(ends[-1])
    if not (0 < total < np.inf and weights.min() >= 0):
        raise DataError(
            f"weighting must be finite and non-negative, got {weights.min():g} to "
            f"{weights.max():g}. For signed weights, set Subsample.by to 'uniform' and "
            "PhaseSpace.weight to true."
        )
    targets = (np.arange(wanted) + rng.random(wanted)) * (total / wanted)
    blocks, which = np.unique(_search(ends, targets), return_inverse=True)
    candidates = (blocks[:, None] * BLOCK + np.arange(BLOCK)).ravel()
    candidates = candidates[candidates < len(weights)]
    targets -= (ends[blocks] - np.cumsum(sums[blocks]))[which]  # the weight of skipped blocks
    return candidates[_search(np.cumsum(weights[candidates], dtype=np.float64), targets)], total


def _search(ends: Array, targets: Array) -> Array:
    """Find each target in a cumulative sum. Rounding never selects a weight of zero."""
    inside: Array = np.clip(targets, 0, np.nextafter(ends[-1], 0))
    return np.searchsorted(ends, inside, side="right")


def gather(array: Array, chosen: NDArray[np.int64]) -> Array:
    """Select rows; a constant (zero-stride) component stays constant and uses no memory."""
    if array.strides[0] == 0:
        return np.broadcast_to(array[:1], (len(chosen), *array.shape[1:]))
    taken: NDArray[Any] = array[chosen]
    return taken


def _count(arrays: Mapping[str, Array], paths: list[str]) -> int:
    lengths = {path: len(arrays[path]) if arrays[path].ndim else -1 for path in paths}
    if len(set(lengths.values())) != 1 or -1 in lengths.values():
        raise DataError(
            f"All records of a species must have the same length, got "
            f"{', '.join(f'{path}: {n}' for path, n in lengths.items())}. The frame is corrupt."
        )
    return lengths[paths[0]]
