"""Run every predictor on every box and tabulate the errors by region and by time."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from learners.evaluation import metrics
from learners.evaluation.baselines import baselines
from learners.evaluation.predictors import (
    AutoencoderPredictor,
    ModelPredictor,
    Prediction,
    Predictor,
    ResamplingPredictor,
    Scaler,
)
from learners.evaluation.regions import region_sort_key, regions
from learners.evaluation.results import COLUMNS, BoxResult, Row
from workflow.protocols import Normaliser
from workflow.types import Array, Key, Sample

WINDOWS = 5  # number of simulation-time windows
ALL = "all"
SHOWN = 256  # electrons kept per box for plots
EXPLAINED = """\
Over all {draws} draws of every box, and all boxes. direction: fraction of draws whose mean u_x has
the true sign (boxes without net flow are excluded). Chamfer, W1, W2: distances between electron
momenta, as clouds and per component [m_e c]. spectrum: root mean square error of the predicted
spectra [ln]. covered: how often the true mean and spread of the momenta lie in the draws' central
interval (nominal coverage: {nominal:.0%}). width: size of that interval for the mean u_x [m_e c].
"""


def compute_errors(guess: Prediction, sample: Sample, cloud: str) -> Row:
    """Return all error metrics of one prediction, with NaN for those that do not apply."""
    found: Row = dict.fromkeys(COLUMNS, float("nan"))
    if guess.clouds is not None:
        drawn, truth = guess.clouds[..., :3], sample.arrays[cloud][:, :3]
        found["direction"] = metrics.direction_accuracy(drawn, truth)
        found["chamfer"] = float(metrics.chamfer(drawn, truth).mean())
        for power in (1, 2):
            for i, axis in enumerate(metrics.AXES):
                off = metrics.wasserstein(drawn[..., i], truth[:, i], power)
                found[f"w{power}_{axis}"] = float(off.mean())
        found["covered"], found["width"] = (
            metrics.coverage(drawn, truth),
            metrics.interval_width(drawn),
        )
    if guess.spectra:
        off = np.concatenate([guess.spectra[n] - sample.arrays[n] for n in guess.spectra])
        found["spectrum_square"] = float(np.square(off, dtype=np.float64).mean())
    return found


def evaluate_predictors(
    samples: Sequence[Sample], named: Mapping[Key, str], guessers: Sequence[Predictor], cloud: str
) -> Iterator[tuple[Sample, Prediction, list[Row]]]:
    """Yield (sample, first predictor's prediction, one error row per non-empty prediction)."""
    for sample in samples:
        about = {
            "stream": sample.stream,
            "iteration": sample.iteration,
            "time_s": sample.time_s,
            "box": sample.box.index,
            "region": named[sample.key],
        }
        guesses = [guesser.guess(sample, named[sample.key]) for guesser in guessers]
        yield (
            sample,
            guesses[0],
            [
                {**about, "of": guesser.name, **compute_errors(guess, sample, cloud)}
                for guesser, guess in zip(guessers, guesses, strict=True)
                if guess.clouds is not None or guess.spectra
            ],
        )


# ---------------------------------------------------------------- tables


def mean(rows: Sequence[Row]) -> Row:
    """Average the finite values of each metric over boxes; squared errors become RMS."""
    found: Row = {}
    for name in COLUMNS:
        values = [row[name] for row in rows if np.isfinite(row[name])]
        value = float(np.mean(values)) if values else float("nan")
        found[name] = value**0.5 if name.endswith("_square") else value
    return found


def by_region(rows: Sequence[Row]) -> list[Row]:
    """Return one row per region and predictor."""
    names = sorted({row["region"] for row in rows}, key=region_sort_key)
    return [
        {"region": region, "boxes": len(part), "of": who, **mean(part)}
        for region in [*names, ALL]
        for who, part in _by_predictor([r for r in rows if region in (ALL, r["region"])])
    ]


def by_time(rows: Sequence[Row], windows: int = WINDOWS) -> list[Row]:
    """Return one row per simulation-time window and predictor."""
    times = np.array(sorted({row["iteration"] for row in rows}))
    return [
        {"iterations": f"{w[0]} to {w[-1]}", "boxes": len(part), "of": who, **mean(part)}
        for w in np.array_split(times, min(windows, len(times)))
        for who, part in _by_predictor([r for r in rows if w[0] <= r["iteration"] <= w[-1]])
    ]


def _by_predictor(rows: Sequence[Row]) -> Iterator[tuple[str, list[Row]]]:
    for who in dict.fromkeys(row["of"] for row in rows):
        yield who, [row for row in rows if row["of"] == who]


def markdown(rows: Sequence[Row]) -> str:
    """Format rows as a Markdown table, omitting metrics without finite values."""
    there = [n for n in COLUMNS if any(np.isfinite(row[n]) for row in rows)]
    plain = [name for name in rows[0] if name not in COLUMNS]
    cells = [[*plain, *(COLUMNS[n][0] for n in there)]]
    for row in rows:
        numbers = [COLUMNS[n][1].format(row[n]) if np.isfinite(row[n]) else "" for n in there]
        cells.append([*(str(row[name]) for name in plain), *numbers])
    wide = [max(len(line[i]) for line in cells) for i in range(len(cells[0]))]
    lines = [
        "| " + " | ".join(c.ljust(w) for c, w in zip(line, wide, strict=True)) + " |"
        for line in cells
    ]
    return "\n".join([lines[0], "|" + "|".join("-" * (w + 2) for w in wide) + "|", *lines[1:]])


def write_csv(path: Path, rows: Sequence[Row]) -> None:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


# ---------------------------------------------------------------- checkpoint evaluation


class Evaluation:
    """Evaluate a checkpoint on unseen samples. `billow evaluate` loads this class by name.

    Args:
        samples: Samples to evaluate, not normalised.
        model: Model plug-in; see `EvaluableModel`.
        state: Learner state that contains the weights.
        normaliser: The run's normaliser, if any.
        moments: The normaliser's statistics.
        draws: Clouds to sample per box.
        seed: Seed for building the network and for sampling.
        again: The same boxes with resampled electrons, to measure the noise floor.
        training: Training samples for the baselines. If empty, baselines are omitted.

    Raises:
        ConfigError: The model does not support evaluation.
    """

    def __init__(
        self,
        samples: Sequence[Sample],
        *,
        model: Any,
        state: Mapping[str, Array],
        normaliser: Normaliser | None,
        moments: Mapping[str, Array],
        draws: int,
        seed: int,
        again: Sequence[Sample] = (),
        training: Sequence[Sample] = (),
    ) -> None:
        scale = Scaler(normaliser=normaliser, moments=moments)
        self._trained = ModelPredictor(model, state, scale, draws=draws, seed=seed)
        self._samples, self._draws = samples, draws
        self._cloud, spectra = self._trained.cloud, self._trained.spectra
        self.regions = regions(samples, self._cloud)
        self._predictors: list[Predictor] = [self._trained]
        if hasattr(model, "reconstruct"):
            self._predictors.append(AutoencoderPredictor(self._trained))
        if training:
            known = regions(training, self._cloud)
            self._predictors += baselines(
                training, known, scale, cloud=self._cloud, spectra=spectra, seed=seed
            )
        if again:
            self._predictors.append(ResamplingPredictor(again, self._cloud))
        self.rows: list[Row] = []
        self.seen: list[BoxResult] = []

    def go(self, on_box: Callable[[int], None]) -> None:
        """Evaluate all samples, calling `on_box` with the number completed after each."""
        rng = np.random.default_rng(0)
        judged = evaluate_predictors(self._samples, self.regions, self._predictors, self._cloud)
        for i, (sample, guess, rows) in enumerate(judged):
            self.rows += rows
            self.seen.append(self._kept(sample, guess, rng))
            on_box(i + 1)

    def _kept(self, sample: Sample, guess: Prediction, rng: np.random.Generator) -> BoxResult:
        truth = sample.arrays[self._cloud][:, :3]
        drawn = np.empty((0, 3)) if guess.clouds is None else guess.clouds[..., :3].reshape(-1, 3)
        return BoxResult(
            sample=sample,
            region=self.regions[sample.key],
            truth=rng.choice(truth, min(SHOWN, len(truth)), replace=False),
            drawn=rng.choice(drawn, min(SHOWN, len(drawn)), replace=False),
            spectra=guess.spectra,
            latent=self._trained.latent(sample) if hasattr(self._trained.model, "encode") else None,
        )

    def text(self) -> str:
        """Return both tables and a description of their columns as Markdown."""
        said = EXPLAINED.format(draws=self._draws, nominal=metrics.nominal_coverage(self._draws))
        tables = (markdown(by_region(self.rows)), markdown(by_time(self.rows)))
        return "\n\n".join(["By region:", tables[0], "By simulation time:", tables[1], said])

    def write(self, folder: Path) -> None:
        """Write evaluation.md, boxes.csv, regions.csv and times.csv."""
        (folder / "evaluation.md").write_text(self.text())
        for name, rows in (
            ("boxes", self.rows),
            ("regions", by_region(self.rows)),
            ("times", by_time(self.rows)),
        ):
            write_csv(folder / f"{name}.csv", rows)

    def draw(self, folder: Path, title: str) -> None:
        """Plot clouds.png, errors.png and, given latents, latents.png. Requires matplotlib."""
        from learners.evaluation import plots

        plots.draw_clouds(self.seen, folder / "clouds.png", title)
        plots.draw_errors(by_time(self.rows, 12), folder / "errors.png", title)
        if any(seen.latent is not None for seen in self.seen):
            plots.draw_latents(self.seen, folder / "latents.png", title)
