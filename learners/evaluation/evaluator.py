"""Run every predictor on every box and tabulate the errors by region and by time."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from learners.evaluation import metrics
from learners.evaluation.baselines import (
    MomentBaseline,
    NearestSampleBaseline,
    RegionMeanBaseline,
    RidgeBaseline,
    TrainingSet,
    baselines,
)
from learners.evaluation.inversion import inversion_scores
from learners.evaluation.predictors import (
    AutoencoderPredictor,
    ModelPredictor,
    Prediction,
    Predictor,
    ResamplingPredictor,
    Scaler,
)
from learners.evaluation.regions import UNKNOWN, region_sort_key, regions
from learners.evaluation.results import (
    COLUMNS,
    INVERSION_COLUMNS,
    BoxResult,
    Headings,
    Row,
    headings,
    own_iteration,
    scored_columns,
    with_column_names,
)
from workflow.data.abilities.model_abilities import Encodes, ModelAttributes, Reconstructs, supports
from workflow.data.abilities.transform_abilities import Reflects
from workflow.data.contract.cloud_columns import MOMENTA, CloudColumns
from workflow.data.protocols import Normaliser
from workflow.data.types import Array, Key, Sample, SpectrumAxis
from workflow.scoring.distributions import crps, crps_floor, quantiles, split_cloud
from workflow.scoring.doubts import Doubt
from workflow.scoring.mixing import vortex_score
from workflow.scoring.outcome import verdict
from workflow.system.csv_cells import write_table

WINDOWS = 5  # number of simulation-time windows
ALL = "all"
SHOWN = 256  # particles kept per box for plots
EXPLAINED = """\
Over all {draws} draws of every box, and all boxes. The autoencoder, the box mean and the Gaussian
are computed from other particles than they are compared with.
"""
MEANINGS = {  # by the metric whose column they explain
    "direction": "direction: fraction of draws whose mean u_x has the true sign, if there is flow.",
    "chamfer": "Chamfer: distance between the momenta as clouds [m c].",
    "w1_x": "W1, W2: distances between the distributions of {labels}.",
    "crps_x": "CRPS: W1 minus half the W1 between draws, which does not reward overconfidence.",
    "spectrum_square": "spectrum: root mean square error of the predicted spectra.",
    "covered": "covered: how often the true mean and spread of a column lie in the draws' "
    "central interval (nominal coverage: {nominal:.0%}).",
    "width": "width: size of that interval for the mean {first}.",
}
HALVED = """\
There is only one draw of each box, so these three and the sampling floor use its two halves. This
raises the floor by a factor of about 1.4.
"""
SAME_SIMULATION = """\
Validation samples lie between training outputs of the same boxes, so errors and coverage may be
worse on another simulation; check that with --on.
"""
INVERSION = """\
counter-streaming error: mean absolute error, in percentage points, of a draw's share of particles
that oppose its majority, in the {mixed} boxes where the true share is above 1%; then that of each
box's mean over its draws. vortex AUC: how often a vortex box has a higher vortex score than a bulk
box. It needs boxes of both regions, and the box's own particles show what is attainable.
"""
UNPLACED = """\
The region of {count} of {total} boxes is unknown: {why}.
"""
NO_NEIGHBOURS = (
    "the data shows no shear flow in u_x around them, or their neighbours are not among the samples"
)
REFLECTED = "the validation samples are augmented, which may reverse u_x. Pass data with --on"
PER_QUANTITY = [f"{score} {name}" for score in ("crps", "covered") for name in metrics.QUANTITIES]
PER_BOX = ["crps_y", "crps_z", "counter_error", "counter_error_of_mean", "vortex_score"]


def compute_errors(
    guess: Prediction, sample: Sample, cloud: str, columns: CloudColumns = MOMENTA
) -> Row:
    """Return all error metrics of one prediction, with NaN for those that do not apply.

    A prediction that is not finite has an infinite error.
    """
    found: Row = dict.fromkeys([*COLUMNS, *PER_QUANTITY, *PER_BOX], float("nan"))
    count = scored_columns(columns, sample.arrays[cloud].shape[1])
    keys = [metrics.column_key(i) for i in range(count)]
    found |= {f"{score}_{key}": math.nan for score in ("w1", "w2", "crps") for key in keys}
    if guess.clouds is not None and columns.are_momenta:
        errors = metrics.counter_errors(guess.clouds, sample.arrays[cloud])
        found["counter_error"], found["counter_error_of_mean"] = errors
        found["vortex_score"] = vortex_score(guess.clouds)
    if guess.clouds is not None and not np.isfinite(guess.clouds).all():
        found |= {n: math.inf for n in found if n.startswith(("chamfer", "w1", "w2", "crps"))}
        found |= {n: 0.0 for n in found if n.startswith(("direction", "covered"))}
    elif guess.clouds is not None:
        drawn, truth = guess.clouds[..., :count], sample.arrays[cloud][:, :count]
        if columns.are_momenta:  # other columns may differ in their units
            found["direction"] = metrics.direction_accuracy(drawn, truth)
            found["chamfer"] = float(metrics.chamfer(drawn, truth).mean())
        for i, axis in enumerate(keys):
            ours, true = drawn[..., i], truth[:, i]
            for power in (1, 2):
                found[f"w{power}_{axis}"] = float(metrics.wasserstein(ours, true, power).mean())
            score = crps(quantiles(ours), quantiles(true), exhaustive=guess.exhaustive)
            found[f"crps_{axis}"] = float(score.mean())
        found |= metrics.quantity_scores(drawn, truth, count, exhaustive=guess.exhaustive)
        found["covered"], found["width"] = (
            metrics.coverage(drawn, truth, count),
            metrics.interval_width(drawn),
        )
    if guess.spectra:
        off = np.concatenate([guess.spectra[n] - sample.arrays[n] for n in guess.spectra])
        square = float(np.square(off, dtype=np.float64).mean())
        found["spectrum_square"] = math.inf if math.isnan(square) else square
    return found


def evaluate_predictors(
    samples: Sequence[Sample],
    named: Mapping[Key, str],
    guessers: Sequence[Predictor],
    cloud: str,
    columns: CloudColumns = MOMENTA,
) -> Iterator[tuple[Sample, Prediction, list[Row]]]:
    """Yield (sample, first predictor's prediction, one error row per non-empty prediction)."""
    for sample in samples:
        about = {
            "stream": sample.stream,
            "iteration": own_iteration(sample),
            "time_s": sample.time_s,
            "box": sample.box.index,
            "region": named[sample.key],
        }
        if sample.member:
            about["member"] = sample.member.index
        guesses = [guesser.guess(sample, named[sample.key]) for guesser in guessers]
        yield (
            sample,
            guesses[0],
            [
                {**about, "of": guesser.name, **compute_errors(guess, sample, cloud, columns)}
                for guesser, guess in zip(guessers, guesses, strict=True)
                if guess.clouds is not None or guess.spectra
            ],
        )


# ---------------------------------------------------------------- tables


def mean(rows: Sequence[Row], names: Iterable[str] = COLUMNS) -> Row:
    """Average each metric over the boxes to which it applies; squared errors become RMS."""
    found: Row = {}
    for name in names:
        values = [row[name] for row in rows if not np.isnan(row.get(name, np.nan))]
        value = float(np.mean(values)) if values else float("nan")
        found[name] = value**0.5 if name.endswith("_square") else value
    return found


def by_region(rows: Sequence[Row], scores: Headings = COLUMNS) -> list[Row]:
    """Return one row per region and predictor."""
    names = sorted({row["region"] for row in rows}, key=region_sort_key)
    return [
        {"region": region, "boxes": len(part), "of": who, **mean(part, scores)}
        for region in dict.fromkeys([*names, ALL])
        for who, part in _by_predictor([r for r in rows if region in (ALL, r["region"])])
    ]


def by_time(rows: Sequence[Row], windows: int = WINDOWS, scores: Headings = COLUMNS) -> list[Row]:
    """Return one row per simulation-time window and predictor."""
    times = np.array(sorted({row["iteration"] for row in rows}))
    return [
        {"iterations": f"{w[0]} to {w[-1]}", "boxes": len(part), "of": who, **mean(part, scores)}
        for w in np.array_split(times, min(windows, len(times)))
        for who, part in _by_predictor([r for r in rows if w[0] <= r["iteration"] <= w[-1]])
    ]


def by_quantity(rows: Sequence[Row], columns: int = 3) -> list[Row]:
    """Return each predictor's CRPS and coverage of the means and spreads, formatted as text."""
    found = []
    for score, form in (("crps", ".2g"), ("covered", ".0%")):
        for who, part in _by_predictor(rows):
            means = {
                n: np.mean([row.get(f"{score} {n}", math.nan) for row in part])
                for n in metrics.quantities(columns)
            }
            cells = {
                n: f"{value:{form}}" if not np.isnan(value) else "" for n, value in means.items()
            }
            if any(cells.values()):
                found.append({"score": score, "of": who, **cells})
    return found


def by_box(results: Sequence[BoxResult]) -> list[Row]:
    """Return each box's place, the vortex scores of the model and the truth, and its latent."""
    found = []
    for result in results:
        sample = result.sample
        entry: Row = {
            "stream": sample.stream,
            "iteration": own_iteration(sample),
            "time_s": sample.time_s,
            "member": sample.member.index if sample.member else "",
            "box": sample.box.index,
        }
        for axis, span in sample.box.spans.items():
            entry |= {f"{axis}_low": span.low, f"{axis}_high": span.high}
        entry["region"] = result.region
        entry["vortex_score"] = result.vortex_score
        entry["true_vortex_score"] = result.true_vortex_score
        if result.latent is not None:
            entry |= {f"latent_{i}": value for i, value in enumerate(result.latent.ravel())}
        found.append(entry)
    return found


def _by_predictor(rows: Sequence[Row]) -> Iterator[tuple[str, list[Row]]]:
    for who in dict.fromkeys(row["of"] for row in rows):
        yield who, [row for row in rows if row["of"] == who]


def markdown(rows: Sequence[Row], columns: Headings = COLUMNS) -> str:
    """Format rows as a Markdown table, omitting the metrics in `columns` that have no values."""
    there = [n for n in columns if not all(np.isnan(row.get(n, np.nan)) for row in rows)]
    plain = [name for name in rows[0] if name not in columns]
    cells = [[*plain, *(columns[n][0] for n in there)]]
    for row in rows:
        numbers = ["" if np.isnan(row[n]) else columns[n][1].format(row[n]) for n in there]
        cells.append([*(str(row[name]) for name in plain), *numbers])
    wide = [max(len(line[i]) for line in cells) for i in range(len(cells[0]))]
    lines = [
        "| " + " | ".join(c.ljust(w) for c, w in zip(line, wide, strict=True)) + " |"
        for line in cells
    ]
    return "\n".join([lines[0], "|" + "|".join("-" * (w + 2) for w in wide) + "|", *lines[1:]])


def write_csv(path: Path, rows: Sequence[Row]) -> None:
    with path.open("w", newline="") as file:
        write_table(file, list(dict.fromkeys(name for row in rows for name in row)), rows)


# ---------------------------------------------------------------- checkpoint evaluation


def halves(samples: Sequence[Sample], cloud: str) -> tuple[list[Sample], list[Sample]]:
    """Return the samples twice, with disjoint random halves of their particles."""
    rng = np.random.default_rng(0)
    found: tuple[list[Sample], list[Sample]] = ([], [])
    for sample in samples:
        for into, half in zip(found, split_cloud(sample.arrays[cloud], rng), strict=True):
            into.append(dataclasses.replace(sample, arrays={**sample.arrays, cloud: half}))
    return found


class Evaluation:
    """Evaluate a checkpoint on unseen samples.

    Args:
        samples: Samples to evaluate, not normalised.
        model: Model plug-in; see `EvaluableModel`.
        state: A learner state that contains the weights, or the network that has them.
        normaliser: The run's normaliser, if any.
        moments: The normaliser's statistics.
        draws: Clouds to sample per box.
        seed: Seed for building the network and for sampling.
        again: The same boxes with resampled particles, to measure the noise floor. If empty, each
            box is split in two.
        training: Training samples for the baselines that are fitted.
        replayed: Used if `training` is empty: training samples whose boxes' places are unknown.
        mirrored: The samples may be reflected in u_x, so their flow does not identify regions.
        columns: Those of the clouds. Only momenta have regions, a direction and vortices.
        mirrors: Those of training, whose images the look-up then knows too.
        doubt: That about the samples.

    Raises:
        ConfigError: The model does not support evaluation.
    """

    def __init__(
        self,
        samples: Sequence[Sample],
        *,
        model: Any,
        state: Mapping[str, Array] | nn.Module,
        normaliser: Normaliser | None,
        moments: Mapping[str, Array],
        draws: int,
        seed: int,
        again: Sequence[Sample] = (),
        training: Sequence[Sample] = (),
        replayed: Sequence[Sample] = (),
        mirrored: bool = False,
        columns: CloudColumns = MOMENTA,
        mirrors: Sequence[Reflects] = (),
        doubt: Doubt = Doubt.NONE,
    ) -> None:
        self._doubt = doubt
        scale = Scaler(normaliser=normaliser, moments=moments)
        self._trained = ModelPredictor(model, state, scale, draws=draws, seed=seed)
        self._samples, self._draws = samples, draws
        self._cloud, spectra = self._trained.cloud, self._trained.spectra
        self._mirrored = mirrored
        self._columns = columns
        self._count = scored_columns(columns, samples[0].arrays[self._cloud].shape[1])
        self._headings = headings(columns, self._count)
        self.regions = self._regions_of(samples)
        self._predictors: list[Predictor] = [self._trained]
        if training:
            known = self._regions_of(training)
            self._predictors += baselines(
                training, known, scale, cloud=self._cloud, spectra=spectra, seed=seed
            )
        elif replayed and spectra:
            fitted = TrainingSet(replayed, scale, cloud=self._cloud, spectra=spectra)
            self._predictors += [NearestSampleBaseline(fitted), RidgeBaseline(fitted, seed=seed)]
        if self._trained.infers_clouds:
            column = ModelAttributes(model).scored_column
            nearest = [p for p in self._predictors if isinstance(p, NearestSampleBaseline)]
            self._predictors += [single.as_distribution(column, mirrors) for single in nearest]
        self._halved = not again
        self._hidden, again = (samples, again) if again else halves(samples, self._cloud)
        self._informed: list[Predictor] = []  # these see particles of the box
        if supports(model, Reconstructs):
            self._informed.append(AutoencoderPredictor(self._trained, again))
            self._informed += [MomentBaseline(again, self._cloud, spread=s) for s in (False, True)]
        self._informed.append(ResamplingPredictor(again, self._cloud))
        self.rows: list[Row] = []
        self.seen: list[BoxResult] = []

    def _regions_of(self, samples: Sequence[Sample]) -> dict[Key, str]:
        if not self._columns.are_momenta:
            return {sample.key: ALL for sample in samples}
        if self._mirrored:
            return {sample.key: UNKNOWN for sample in samples}
        return regions(samples, self._cloud)

    def go(self, on_box: Callable[[int], None]) -> None:
        """Evaluate all samples, calling `on_box` with the number completed after each."""
        rng = np.random.default_rng(0)
        errors_of = partial(evaluate_predictors, cloud=self._cloud, columns=self._columns)
        blind = errors_of(self._samples, self.regions, self._predictors)
        informed = errors_of(self._hidden, self.regions, self._informed)
        for i, (sample, guess, rows) in enumerate(blind):
            _, decoded, more = next(informed)
            self.rows += rows + more
            errors = rows[0] if guess.clouds is not None else {}
            if guess.clouds is None and supports(self._trained.model, Reconstructs):
                guess = dataclasses.replace(guess, clouds=decoded.clouds)
                errors = more[0]
            self.seen.append(self._kept(sample, guess, errors, rng))
            on_box(i + 1)

    def _kept(
        self, sample: Sample, guess: Prediction, errors: Row, rng: np.random.Generator
    ) -> BoxResult:
        truth = sample.arrays[self._cloud][:, :3]
        drawn = truth[:0] if guess.clouds is None else np.concatenate(guess.clouds[..., :3])
        drawn = drawn[np.isfinite(drawn).all(axis=1)]
        encodes = supports(self._trained.model, Encodes)
        return BoxResult(
            sample=sample,
            region=self.regions[sample.key],
            truth=rng.choice(truth, min(SHOWN, len(truth)), replace=False),
            drawn=rng.choice(drawn, min(SHOWN, len(drawn)), replace=False),
            spectra=guess.spectra,
            latent=self._trained.latent(sample) if encodes else None,
            vortex_score=errors.get("vortex_score", math.nan),
            true_vortex_score=vortex_score(truth),
            error=errors.get("crps_x", math.nan),
        )

    def verdicts(self) -> list[str]:
        """Return one sentence per task of the model, which compares it with the baselines."""
        scored_column = ModelAttributes(self._trained.model).scored_column
        if scored_column not in range(self._count):
            scored_column = 0
        axis, name = metrics.column_key(scored_column), self._columns.name(scored_column)
        names = [*self._headings, f"crps_{axis}"]
        means = {who: mean(part, names) for who, part in _by_predictor(self.rows)}
        floor = means[ResamplingPredictor.name][f"w1_{axis}"]
        best_crps = crps_floor(floor, halves=self._halved)
        found = []
        for title, column, predictors, least in (
            (f"Reconstruction, W1 of {name}", f"w1_{axis}", self._informed[:-1], floor),
            (f"Inversion, CRPS of {name}", f"crps_{axis}", self._predictors, best_crps),
            ("Spectrum, rms error", "spectrum_square", self._predictors, None),
        ):
            errors = {p.name: means[p.name][column] for p in predictors if p.name in means}
            if predictors and not np.isnan(own := errors.pop(predictors[0].name, np.nan)):
                answered = {name: error for name, error in errors.items() if not np.isnan(error)}
                found.append(verdict(title, own, answered, least, self._doubt))
        if failed := sum(math.inf in (row["w1_x"], row["spectrum_square"]) for row in self.rows):
            found.append(f"Predictions that are not finite: {failed}. See boxes.csv.")
        return found

    def inversion(self) -> list[Row]:
        """Return the `InversionScores` of the model and its baselines, if it infers clouds."""
        if not self._trained.infers_clouds:
            return []
        names = [p.name for p in self._predictors if p.name != RegionMeanBaseline.name]
        return [
            {"of": name, **dataclasses.asdict(inversion_scores(self.rows, name))}
            for name in [*names, ResamplingPredictor.name]
        ]

    def text(self, *, brief: bool = False) -> str:
        """Return the tables, a description of their columns and the verdicts as Markdown.

        With `brief`, the scores are not broken down by region and time.
        """
        regional = by_region(self.rows, self._headings)
        present = [name for name in MEANINGS if not all(np.isnan(row[name]) for row in regional)]
        legend = "\n".join([*(MEANINGS[name] for name in present), EXPLAINED])
        labels = [self._columns.label(i) for i in range(self._count)]
        legend = legend.format(
            draws=self._draws,
            nominal=metrics.nominal_coverage(self._draws),
            labels=", ".join(labels),
            first=labels[0],
        )
        are_momenta = self._columns.are_momenta
        if brief or not are_momenta:
            parts = [markdown([row for row in regional if row["region"] == ALL], self._headings)]
        else:
            parts = ["By region:", markdown(regional, self._headings)]
        if not brief:
            times = by_time(self.rows, scores=self._headings)
            parts += ["By simulation time:", markdown(times, self._headings)]
        legend += HALVED * self._halved
        if self._halved and self._samples[0].member is None:
            legend += SAME_SIMULATION
        if inversion := self.inversion():
            names = {predictor.name for predictor in self._predictors}
            if table := by_quantity([row for row in self.rows if row["of"] in names], self._count):
                parts += ["By quantity:", markdown(self.named(table))]
        if inversion and are_momenta:
            shown = [{n: scores[n] for n in ("of", *INVERSION_COLUMNS)} for scores in inversion]
            parts += ["Inversion:", markdown(shown, INVERSION_COLUMNS)]
            legend += INVERSION.format(mixed=inversion[0]["mixed_boxes"])
        if unknown := list(self.regions.values()).count(UNKNOWN):
            why = REFLECTED if self._mirrored else NO_NEIGHBOURS
            legend += UNPLACED.format(count=unknown, total=len(self.regions), why=why)
        return "\n\n".join([*parts, legend.strip(), *self.verdicts()]) + "\n"

    def named(self, rows: Sequence[Row]) -> list[Row]:
        """Return rows as the CSV tables have them; see `with_column_names`."""
        return with_column_names(rows, self._columns, self._count)

    def write(self, folder: Path) -> None:
        """Write evaluation.md and the CSV tables."""
        (folder / "evaluation.md").write_text(self.text())
        for name, rows in (
            ("boxes", self.rows),
            ("regions", by_region(self.rows, self._headings)),
            ("times", by_time(self.rows, scores=self._headings)),
            ("latents", by_box(self.seen)),
            ("inversion", self.inversion()),
        ):
            if rows:
                write_csv(folder / f"{name}.csv", self.named(rows))

    def draw(
        self, folder: Path, title: str, axes: Mapping[str, SpectrumAxis] | None = None
    ) -> None:
        """Save the figures that apply to the model as PNG files. Requires matplotlib.

        Args:
            folder: An existing folder.
            title: Of each figure.
            axes: Those of the first stream's spectra that are known, by array name.
        """
        from learners.evaluation import box_figure, plots

        plots.draw_clouds(self.seen, folder / "clouds.png", title, self._columns)
        plots.draw_errors(by_time(self.rows, 12), folder / "errors.png", title, self._headings)
        if self._columns.are_momenta and (chosen := box_figure.typical_boxes(self.seen)):
            panels = [box_figure.Panel(box, self._clouds(box.sample)) for box in chosen]
            figure = box_figure.BoxFigure(panels, self._cloud, self._trained.spectra, axes or {})
            figure.save(folder / "boxes.png", title)
            is_learnt = not ModelAttributes(self._trained.model).copies_moments
            plots.draw_vortex_map(self.seen, folder / "vortices.png", title, of_model=is_learnt)
        if any(seen.latent is not None for seen in self.seen):
            plots.draw_latents(self.seen, folder / "latents.png", title)

    def _clouds(self, sample: Sample) -> Array:
        """Return new draws for a box, or else its reconstruction, (draws, points, features)."""
        drawn = self._trained.guess(sample, self.regions[sample.key]).clouds
        return self._trained.decoded(sample) if drawn is None else drawn
