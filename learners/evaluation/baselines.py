"""Simple baselines that a trained model should beat.

Most are fitted to the model's training samples. They represent clouds by their quantiles and use
normalised spectra, as the model does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from learners.evaluation.predictors import Prediction, Predictor, Scaler
from workflow.data.abilities.transform_abilities import Reflects
from workflow.data.types import Array, Key, Sample
from workflow.scoring import lookup
from workflow.scoring.distributions import BOX_MEAN, ONE_GAUSSIAN, gaussian_quantiles

LEVELS = 32  # quantiles of each column of a cloud
GAUSSIAN_POINTS = 256
STIFF = 1e-2  # ridge penalty, relative to the mean input variance
MIN_VARIANCE = 1e-30  # keeps the system solvable for constant inputs
MOST = 4096  # approximate limit on the electrons pooled per region


def baselines(
    training: Sequence[Sample],
    regions: Mapping[Key, str],
    scale: Scaler,
    *,
    cloud: str,
    spectra: tuple[str, ...],
    seed: int,
) -> list[Predictor]:
    """Return all baselines, or only the region mean if there are no spectra."""
    mean = RegionMeanBaseline(training, regions, cloud=cloud, spectra=spectra, seed=seed)
    if not spectra:
        return [mean]
    known = TrainingSet(training, scale, cloud=cloud, spectra=spectra)
    return [NearestSampleBaseline(known), mean, RidgeBaseline(known, seed=seed)]


class MomentBaseline:
    """Replace a box by its mean or, with `spread`, by one Gaussian; see `AutoencoderPredictor`."""

    def __init__(self, again: Sequence[Sample], cloud: str, *, spread: bool) -> None:
        self.name = ONE_GAUSSIAN if spread else BOX_MEAN
        self._points = GAUSSIAN_POINTS if spread else 1
        self._again = {sample.key: sample for sample in again}
        self._cloud = cloud

    def guess(self, sample: Sample, region: str) -> Prediction:
        cloud = self._again.get(sample.key, sample).arrays[self._cloud].astype(np.float64)
        points = gaussian_quantiles(cloud.T, self._points).T
        return Prediction(clouds=np.random.default_rng(0).permuted(points, axis=0)[None])


class TrainingSet:
    """The training samples as feature matrices of spectra and cloud quantiles."""

    def __init__(
        self, training: Sequence[Sample], scale: Scaler, *, cloud: str, spectra: tuple[str, ...]
    ) -> None:
        self.samples, self.cloud, self.spectra, self._scale = training, cloud, spectra, scale
        self.light = np.stack([self.light_of(sample) for sample in training])
        self.shape = np.stack([self.shape_of(sample) for sample in training])

    def look_up(self, mirrors: Sequence[Reflects]) -> lookup.LookUp:
        """Return the table of these samples and their mirror images."""
        arrays = [sample.arrays for sample in self.samples]
        return lookup.LookUp(
            {name: np.stack([own[name] for own in arrays]) for name in self.spectra},
            [own[self.cloud] for own in arrays],
            name=self.cloud,
            normalise=self._scale.there,
            mirrors=mirrors,
        )

    def light_of(self, sample: Sample) -> Array:
        """Return the concatenated normalised spectra or histories, (values,)."""
        parts = [self._scale.there(name, sample.arrays[name][None])[0] for name in self.spectra]
        return np.concatenate(parts, axis=None).astype(np.float64)

    def spectra_of(self, light: Array) -> dict[str, Array]:
        """Invert `light_of`: split and denormalise the spectra."""
        examples = [self.samples[0].arrays[name] for name in self.spectra]
        parts = np.split(light, np.cumsum([example.size for example in examples])[:-1])
        return {
            name: self._scale.back(name, part.reshape(1, *example.shape))[0]
            for name, part, example in zip(self.spectra, parts, examples, strict=True)
        }

    def shape_of(self, sample: Sample) -> Array:
        """Return the per-column quantiles of the normalised cloud, (levels * features,)."""
        cloud = self._scale.there(self.cloud, sample.arrays[self.cloud][None])[0]
        at = (np.arange(LEVELS) + 0.5) / LEVELS
        return np.asarray(np.quantile(cloud.astype(np.float64), at, axis=0).ravel())

    def cloud_of(self, shape: Array, rng: np.random.Generator) -> Array:
        """Sample a cloud with these quantiles and independent columns."""
        columns = np.sort(shape.reshape(LEVELS, -1), axis=0)
        points = rng.permuted(np.repeat(columns, 8, axis=0), axis=0)
        return self._scale.back(self.cloud, points[None])


class NearestSampleBaseline:
    """Predict from the training sample with the nearest spectra or the nearest cloud."""

    name = "nearest training sample"

    def __init__(self, known: TrainingSet) -> None:
        self._known = known

    def as_distribution(self, column: int, mirrors: Sequence[Reflects]) -> NeighboursBaseline:
        """Return the baseline that draws from several neighbours."""
        return NeighboursBaseline(self._known.look_up(mirrors), column)

    def guess(self, sample: Sample, region: str) -> Prediction:
        known = self._known
        by_light = nearest(known.light, known.light_of(sample))
        by_shape = nearest(known.shape, known.shape_of(sample))
        return Prediction(
            clouds=known.samples[by_light].arrays[known.cloud][None],
            spectra={name: known.samples[by_shape].arrays[name] for name in known.spectra},
        )


class NeighboursBaseline:
    """Draw the clouds of the training samples with the nearest spectra, as a distribution.

    Their number is that which gives the training samples the lowest CRPS in `column`.
    """

    name = "nearest training samples"

    def __init__(self, known: lookup.LookUp, column: int) -> None:
        self._known = known
        self._count = known.best_count(column)

    def guess(self, sample: Sample, region: str) -> Prediction:
        rows, _ = self._known.nearest({name: array[None] for name, array in sample.arrays.items()})
        clouds = [self._known.cloud(row) for row in rows[0, : self._count].tolist()]
        return Prediction(clouds=np.stack(clouds), exhaustive=True)


class RegionMeanBaseline:
    """Predict the pooled electrons and mean spectra of the region's training samples.

    Unlike the other predictors, this one uses the box's region.
    """

    name = "mean of the region"

    def __init__(
        self,
        training: Sequence[Sample],
        regions: Mapping[Key, str],
        *,
        cloud: str,
        spectra: tuple[str, ...],
        seed: int,
    ) -> None:
        members = defaultdict(list)
        for sample in training:
            members[regions[sample.key]].append(sample)
        rng = np.random.default_rng(seed)
        self._guesses = {}
        for region, samples in members.items():
            each = -(-MOST // len(samples))
            parts = [rng.choice(s.arrays[cloud], min(each, len(s.arrays[cloud]))) for s in samples]
            self._guesses[region] = Prediction(
                clouds=np.concatenate(parts)[None],
                spectra={n: np.mean([s.arrays[n] for s in samples], axis=0) for n in spectra},
            )

    def guess(self, sample: Sample, region: str) -> Prediction:
        return self._guesses.get(region, Prediction())


class RidgeBaseline:
    """Ridge regression from spectra to the quantiles of the cloud, and back."""

    name = "linear model"

    def __init__(self, known: TrainingSet, *, seed: int) -> None:
        self._known, self._rng = known, np.random.default_rng(seed)
        self._inverse = ridge(known.light, known.shape)
        self._forward = ridge(known.shape, known.light)

    def guess(self, sample: Sample, region: str) -> Prediction:
        known = self._known
        shape = apply_ridge(self._inverse, known.light_of(sample))
        light = apply_ridge(self._forward, known.shape_of(sample))
        return Prediction(clouds=known.cloud_of(shape, self._rng), spectra=known.spectra_of(light))


Line = tuple[Array, Array, Array]  # input mean, coefficients, target mean


def ridge(inputs: Array, targets: Array) -> Line:
    """Fit a ridge regression from `inputs` (samples, a) to `targets` (samples, b)."""
    centre, mean = inputs.mean(axis=0), targets.mean(axis=0)
    x = inputs - centre
    is_wide = x.shape[1] > len(x)  # as histories are; the dual form is then the smaller system
    square = x @ x.T if is_wide else x.T @ x
    stiff = STIFF * max(float(np.trace(square)) / x.shape[1], MIN_VARIANCE)
    square += stiff * np.eye(len(square))
    if is_wide:
        return centre, x.T @ np.linalg.solve(square, targets - mean), mean
    return centre, np.linalg.solve(square, x.T @ (targets - mean)), mean


def apply_ridge(line: Line, inputs: Array) -> Array:
    centre, slopes, mean = line
    return np.asarray((inputs - centre) @ slopes + mean)


def nearest(candidates: Array, query: Array) -> int:
    """Return the index of the candidate (candidates, features) closest to a query (features,)."""
    distances = np.square(candidates - query).sum(axis=1)
    return int(distances.argmin())
