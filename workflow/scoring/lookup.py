"""The look-up: a forecast that consists of the k training samples with the nearest spectra.

It can make no further draws, so its CRPS is that of these k alone. k is chosen by leaving single
training samples out. Like the model, it knows the mirror images that training makes.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence

import numpy as np

from workflow.data.abilities.transform_abilities import Reflects, supports, taken_arrays
from workflow.data.types import Array
from workflow.scoring.distributions import crps, quantiles

COUNTS = (1, 2, 3, 5, 8, 16)  # the candidates for k
NEEDED = COUNTS[-1] + 1  # neighbours, as a training sample first finds itself
TRIALS = 128  # training samples, at most, that are left out
STRIDE = 16  # between the quantiles that are compared to choose k


Arrays = Mapping[str, Array]


def spectrum_mirrors(stages: Iterable[object]) -> list[Reflects]:
    """Return those of a run's augmentations whose images change more arrays than the cloud."""
    return [stage for stage in stages if supports(stage, Reflects) and len(taken_arrays(stage)) > 1]


class LookUp:
    """A table whose rows are training samples, followed by their mirror images.

    Args:
        spectra: Those of the samples by name, each (samples, ...).
        clouds: Their particles. Only those that are looked up are read.
        name: That of the clouds' array.
        normalise: Scales an array of a given name, as for the model.
        mirrors: See `spectrum_mirrors`.
    """

    def __init__(
        self,
        spectra: Arrays,
        clouds: Sequence[Array] | Array,
        *,
        name: str,
        normalise: Callable[[str, Array], Array],
        mirrors: Sequence[Reflects] = (),
    ) -> None:
        self._spectra, self._clouds, self._name = spectra, clouds, name
        self._normalise = normalise
        self._mirrors = [one for one in mirrors if {*taken_arrays(one)} <= {name, *spectra}]
        self._known = np.vstack([self._features(image) for image in self._images(0)])

    def nearest(self, spectra: Arrays) -> tuple[Array, Array]:
        """Return the nearest rows, first to last, and their distances: both (queries, rows)."""
        queries = self._features(spectra)
        distances = np.stack([np.square(self._known - query).sum(axis=1) for query in queries])
        rows = np.argsort(distances, axis=1, kind="stable")[:, :NEEDED]
        return rows, np.take_along_axis(distances, rows, axis=1)

    def cloud(self, row: int) -> Array:
        """Return the particles of a row."""
        image, sample = divmod(row, len(self._clouds))
        return self._images(sample)[image][self._name]

    def best_count(self, column: int) -> int:
        """Return k for a table that holds all training samples."""
        tried = trial_rows(next(iter(self._spectra.values())))
        found, _ = self.nearest({name: array[tried] for name, array in self._spectra.items()})
        needed, places = np.unique(found, return_inverse=True)
        known = np.stack([quantiles(self.cloud(row)[:, column]) for row in needed.tolist()])
        return best_count(known, places.reshape(found.shape))

    def _images(self, sample: int) -> list[Arrays]:
        """Return all spectra with one sample's cloud, and each mirror image of these."""
        found: list[Arrays] = [{**self._spectra, self._name: np.asarray(self._clouds[sample])}]
        for mirror in self._mirrors:
            found += [mirror.reflect(arrays) for arrays in found]
        return found

    def _features(self, arrays: Arrays) -> Array:
        parts = [self._normalise(name, arrays[name]) for name in self._spectra]
        return np.hstack([part.reshape(len(part), -1) for part in parts]).astype(np.float64)


def trial_rows(spectra: Iterable[Array]) -> list[int]:
    """Return the training samples to leave out. Their order and their shards make no difference."""
    tags = [zlib.crc32(np.asarray(spectrum).tobytes()) for spectrum in spectra]
    return sorted(range(len(tags)), key=tags.__getitem__)[:TRIALS]


def best_count(known: Array, found: Array) -> int:
    """Return the k with which training samples are best forecast by the others.

    Args:
        known: The quantiles of each row of a table.
        found: For each trial, the row of a training sample, followed by its neighbours.
    """
    values = known[:, STRIDE // 2 :: STRIDE][found.T]
    if len(values) < 2:
        return 1
    return min(COUNTS, key=lambda count: lookup_crps(values[1:], values[0], count))


def lookup_crps(neighbours: Array, truth: Array, count: int) -> float:
    """Return the mean CRPS of the first `count` of neighbours (nearest first, ...)."""
    return float(crps(neighbours[:count], truth, exhaustive=True).mean())
