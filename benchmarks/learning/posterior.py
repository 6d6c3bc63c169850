"""CRPS and coverage of `CalibratedInversion` on PIConGPU's pairs of electrons and radiation.

    billow bench posterior --data FOLDER

FOLDER is searched for khi3d_pairs.npz. Each box is left out in turn while the others are streamed
to a new model. A second model trains only on a Billow simulation and is tested on all boxes.
Without FOLDER, the boxes of that simulation are left out in turn. Simulations and checkpoints are
cached in runs/bench-inversion/.
"""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from benchmarks.learning import inversion_cases as cases
from benchmarks.learning.inversion import DRAWS, KEPT, QUICK, cut
from benchmarks.learning.inversion_training import Recipe, checkpoints, scale_of, train
from learners.evaluation import metrics
from learners.evaluation.baselines import NearestSampleBaseline, TrainingSet
from learners.evaluation.predictors import ModelPredictor, Prediction
from learners.mixture import CloudMixture
from learners.posterior import MAX_INPUT, CalibratedInversion
from transforms.normalise import RunningNormaliser
from transforms.symmetry import Mirror
from workflow.data.types import Array, Sample
from workflow.errors import ConfigError
from workflow.scoring.distributions import crps, quantiles

STEPS, FOLDS, ELECTRONS = 600, 5, 2048
# The z mirror is exact. The y mirror is a symmetry of the flow but not of the detectors, so it only
# discards what the spectra say about the sign of u_y, which a few boxes cannot teach.
MIRRORS = (Mirror(columns=(2, 5)), Mirror(columns=(1, 4)))
BAND = slice(44, 55)  # incoherent radiation, up to the Nyquist limit
PENALTIES = (1.0, 10.0, 100.0, 1000.0)
DIRECTION_PENALTY = 10.0  # fixed, since leaving a box out may leave only one direction
MODEL, NEAREST, RIDGE = "model", "nearest neighbour", "ridge regression"
FLOOR = "sampling floor"

Scores = dict[tuple[str, str], float]  # by metric and predictor


def recipe(steps: int, samples: int, seed: int) -> Recipe:
    """Return settings with which the stream lasts for the first quarter of the steps."""
    spectra = dict.fromkeys(cases.PAIRS.spectra, cases.PAIRS.frequencies)
    groups = {"particles": [[0, 1, 2], [3, 4, 5]], **{name: [] for name in spectra}}
    return Recipe(
        model=CalibratedInversion(
            spectra=spectra,
            autoencoder=CloudMixture(focus=0),
            folds=FOLDS,
            first_frequency=BAND.start,
            end_frequency=BAND.stop,
        ),
        normaliser=RunningNormaliser(mean="column", groups=groups, uncentred=("particles",)),
        per_sample=steps / 4 / samples,
        phases=((steps * 6 // 10, 1e-2), (steps * 9 // 10, 2.5e-3), (steps, 5e-4)),
        seed=seed,
        save_every=steps,
    )


def labelled(samples: Sequence[Sample]) -> list[Sample]:
    """Keep ELECTRONS electrons, and deal the boxes to the folds."""
    boxes = sorted({sample.box.index for sample in samples})
    folds = {box: np.eye(FOLDS, dtype=np.float32)[i % FOLDS] for i, box in enumerate(boxes)}
    return [
        dataclasses.replace(s, arrays={**s.arrays, "fold": folds[s.box.index]})
        for s in cut(samples, slice(ELECTRONS))
    ]


def in_band(light: Array) -> Array:
    """Limit normalised spectra (..., directions * frequencies) to the inputs of the model."""
    bands = light.reshape(*light.shape[:-1], -1, cases.PAIRS.frequencies)[..., BAND]
    return bands.reshape(*light.shape[:-1], -1).clip(-MAX_INPUT, MAX_INPUT)


class RidgeForecast:
    """Ridge regression of the flow direction, and of the quantiles of u_x along that direction.

    The errors of the quantiles on boxes left out in turn select the penalty, and serve as draws.
    """

    def __init__(self, known: TrainingSet) -> None:
        self._x = in_band(known.light)
        flows = np.stack([sample.arrays["particles"][:, 0] for sample in known.samples])
        sign = np.sign(flows.mean(axis=1, keepdims=True))
        self._y = np.concatenate([sign, quantiles(sign * flows)], axis=1)
        boxes = np.array([sample.box.index for sample in known.samples])
        masks = [boxes == box for box in np.unique(boxes)]
        errors = {
            p: np.concatenate([self._y[m] - self._predict(self._x[m], ~m, p) for m in masks])[:, 1:]
            for p in PENALTIES
        }
        self._penalty = min(errors, key=lambda p: np.abs(errors[p]).mean())
        self._errors = errors[self._penalty]

    def _predict(self, spectra: Array, rows: Array | slice, penalty: float) -> Array:
        centre, y = self._x[rows].mean(axis=0), self._y[rows]
        x = self._x[rows] - centre
        weights = np.linalg.solve(x @ x.T + penalty * np.eye(len(x)), x @ (spectra - centre).T)
        return np.asarray(y.mean(axis=0) + weights.T @ (y - y.mean(axis=0)))

    def draws(self, spectra: Array) -> Array:
        """Return quantile functions (draws, levels) for the result of `in_band`."""
        sign = np.sign(self._predict(spectra, slice(None), DIRECTION_PENALTY)[0])
        along = self._predict(spectra, slice(None), self._penalty)[1:]
        return np.sort(sign * (along + self._errors), axis=1)


def trial(
    training: Sequence[Sample], test: Sequence[Sample], folder: Path, *, steps: int, seed: int
) -> list[Scores]:
    """Train one model, and score it and the baselines on each test sample."""
    settings, rng = recipe(steps, len(training), seed), np.random.default_rng(seed)
    seen = labelled(training)
    for mirror in MIRRORS:
        seen = [
            dataclasses.replace(s, arrays=mirror.reflect(s.arrays)) if rng.random() < 0.5 else s
            for s in seen
        ]
    folder /= f"{zlib.crc32(repr((settings, MIRRORS)).encode()):08x}"  # the cache key
    train(settings, seen, folder)
    state, scale = scale_of(settings, checkpoints(folder)[steps])
    model = ModelPredictor(settings.model, state, scale, draws=DRAWS, seed=seed)
    known = TrainingSet(seen, scale, cloud="particles", spectra=model.spectra)
    nearest, ridge, found = NearestSampleBaseline(known), RidgeForecast(known), []
    for whole, sample in zip(test, labelled(test), strict=True):
        cloud, scores = sample.arrays["particles"], Scores()
        light = in_band(known.light_of(sample))
        truth, forecasts = quantiles(cloud[:, 0]), {RIDGE: ridge.draws(light)}
        alike = seen[np.square(in_band(known.light) - light).sum(axis=1).argmin()]
        neighbour = Prediction(
            clouds=alike.arrays["particles"][None], spectra=nearest.guess(sample, "").spectra
        )
        for who, guess in ((MODEL, model.guess(sample, "")), (NEAREST, neighbour)):
            assert guess.clouds is not None
            forecasts[who] = quantiles(guess.clouds[..., 0])
            errors = [spectrum - sample.arrays[name] for name, spectrum in guess.spectra.items()]
            scores["spectrum, mean square error", who] = float(np.square(errors).mean())
            scores |= {(n, who): v for n, v in metrics.quantity_scores(guess.clouds, cloud).items()}
        for who, drawn in forecasts.items():
            scores["crps u_x", who] = float(crps(drawn, truth).mean())
            scores["W1 u_x", who] = float(np.abs(drawn - truth).mean())
        scores["crps mean u_x", RIDGE] = float(crps(forecasts[RIDGE].mean(axis=1), truth.mean()))
        electrons = len(whole.arrays["particles"])
        decoded = model.decoded(cut([sample], slice(electrons // 2))[0])[0, :, 0]
        hidden = whole.arrays["particles"][electrons // 2 :, 0]
        scores["autoencoder W1 u_x", MODEL] = float(metrics.wasserstein(decoded, hidden, 1))
        shown = whole.arrays["particles"][: electrons // 2, 0]
        scores["autoencoder W1 u_x", FLOOR] = float(metrics.wasserstein(shown, hidden, 1))
        found.append(scores)
    return found


def leave_boxes_out(
    samples: Sequence[Sample], folder: Path, *, steps: int, seed: int
) -> list[Scores]:
    """Score every sample with a model that has not seen its box."""
    found = []
    for box in sorted({sample.box.index for sample in samples}):
        training, test = ([s for s in samples if (s.box.index == box) == t] for t in (False, True))
        found += trial(training, test, folder / f"without-{box}", steps=steps, seed=seed)
    return found


def medians(case: str, seeds: Sequence[Sequence[Scores]]) -> list[dict[str, Any]]:
    """Return the benchmark's rows: means over samples, then medians over seeds."""
    value = {
        key: float(np.median([np.mean([scores[key] for scores in seed]) for seed in seeds]))
        for key in seeds[0][0]
    }
    rows = []
    for metric in sorted({metric for metric, _ in value}):
        peers = [(who, v) for (name, who), v in value.items() if name == metric and who != MODEL]
        own = value[metric, MODEL]
        rows += [row(case, metric, own, *peer) for peer in peers] or [row(case, metric, own)]
    return rows


def run(*, quick: bool, data: Path | None = None) -> list[dict[str, Any]]:
    """Simulate, train and score; cached results are reused."""
    file = next(data.rglob("khi3d_pairs.npz"), None) if data else None
    if data and not file:
        raise ConfigError(f"{data} contains no khi3d_pairs.npz.")
    case, folder = (QUICK.pairs[0][0], KEPT / "quick") if quick else (cases.FROM_NOISE, KEPT)
    steps, seeds = (100, (1,)) if quick else (STEPS, (1, 2, 3))
    own = list(case.samples(folder / "simulated", 1))
    samples, name = (cases.recorded(file), "recorded") if file else (own, "simulated")
    folders = {seed: folder / f"posterior-{name}-{seed}" for seed in seeds}
    found = [leave_boxes_out(samples, f, steps=steps, seed=s) for s, f in folders.items()]
    rows = medians(f"{name}, box left out", found)
    if file:
        found = [trial(own, samples, f / "own", steps=steps, seed=s) for s, f in folders.items()]
        rows += medians("trained on Billow", found)
    show("Posterior of electrons given their radiation", rows, digits=5)
    return rows
