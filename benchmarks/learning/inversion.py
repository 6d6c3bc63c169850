"""Accuracy on PIConGPU data of a spectrum inversion model trained on Billow simulations.

    billow bench inversion --data FOLDER

FOLDER is searched recursively for box_NN.npz (the Artificial Scientist's published boxes and
predictions) and khi3d_pairs.npz (pairs spanning the growth of the instability). Without them, the
model is evaluated on a Billow simulation with an unseen seed. Simulations, checkpoints and tables
are cached in runs/bench-inversion/, so an interrupted benchmark resumes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common.rows import row, show
from benchmarks.learning import inversion_cases as cases
from benchmarks.learning.inversion_training import (
    Lines,
    Recipe,
    checkpoints,
    decaying,
    example_recipe,
    scale_of,
    train,
)
from learners.autoencoder import PointCloudVAE
from learners.components.distances import Sliced
from learners.evaluation.baselines import baselines
from learners.evaluation.evaluator import (
    by_region,
    by_time,
    evaluate_predictors,
    markdown,
    mean,
    write_csv,
)
from learners.evaluation.predictors import (
    AutoencoderPredictor,
    ModelPredictor,
    Prediction,
    Predictor,
    ResamplingPredictor,
)
from learners.evaluation.regions import regions
from learners.evaluation.results import Row
from learners.flows import Conditional
from learners.inversion import SpectrumInversion
from learners.mixture import CloudMixture
from transforms.normalise import RunningNormaliser
from workflow.data.types import Array, Sample

KEPT = Path("runs") / "bench-inversion"
NEAREST = "nearest training sample"
TRAININGS = 3  # on the published boxes; the tables show the one with the median W1 of u_x
DRAWS = 49  # of every box
LEFT_OUT = (1, 7)  # real boxes that are never learnt from: a stream to -x and one to +x
EARLY = 900  # steps up to here are streamed of the other real boxes


Runs = tuple[tuple[cases.Case, int], ...]  # simulations, and how many seeds are learnt from


@dataclass(frozen=True, kw_only=True)
class Lesson:
    """The model and the training of one trial."""

    recipe: Recipe
    electrons: int  # that are shown of a box


def lesson_of_boxes(steps: int, electrons: int) -> Lesson:
    """A model for one detector, which also gets the roughness of the spectrum at the cutoffs."""
    spectra = {"spectrum": cases.BOXES.frequencies, cases.ROUGHNESS: len(cases.CUTOFFS) - 2}
    recipe = example_recipe(
        steps,
        spectra=spectra,
        autoencoder=CloudMixture(focus=0),
        flow=Conditional(blocks=2, summary=16),
        contrast=0.0,
        code_noise=0.05,
        spectrum_noise=0.3,
        posterior_weight=0.05,
    )
    return Lesson(recipe=dataclasses.replace(recipe, weight_decay=0.1), electrons=electrons)


def lesson_of_pairs(steps: int) -> Lesson:
    """A `PointCloudVAE`, with much noise on the spectra because there are few simulations."""
    spectra = dict.fromkeys(cases.PAIRS.spectra, cases.PAIRS.frequencies)
    recipe = Recipe(
        model=SpectrumInversion(
            spectra=spectra,
            autoencoder=PointCloudVAE(
                encoder=(32, 64),
                pool="mean",
                heads=(128,),
                latent=8,
                decoder=(64,),
                points=256,
                distance=Sliced(random=4),
            ),
            flow=Conditional(hidden=64, summary=8, layers=()),
            spectrum_noise=1.0,
        ),
        normaliser=RunningNormaliser(
            mean="column",
            groups={"particles": [[0, 1, 2], [3, 4, 5]], **{name: [] for name in spectra}},
        ),
        phases=decaying(steps, 2e-3),
    )
    return Lesson(recipe=recipe, electrons=512)


@dataclass(frozen=True, kw_only=True)
class Size:
    """How much is simulated and learnt."""

    boxes: Runs
    pairs: Runs
    of_boxes: Lesson
    of_pairs: Lesson


FULL = Size(
    boxes=((cases.BOXES, 1), (cases.THERMAL, 4)),
    pairs=((cases.PAIRS, 1), (cases.FROM_NOISE, 1)),
    of_boxes=lesson_of_boxes(3000, electrons=1024),
    of_pairs=lesson_of_pairs(2000),
)
SMALL: dict[str, Any] = {
    "per_cell": 4, "electrons": 512, "shifts": (0,), "dumps": range(200, 301, 20),
}  # fmt: skip
QUICK = Size(
    boxes=(
        (dataclasses.replace(cases.BOXES, grid=(48, 256, 4), length=(192, 256, 4), **SMALL), 1),
    ),
    pairs=((dataclasses.replace(cases.PAIRS, grid=(48, 96, 4), length=(48, 96, 4), **SMALL), 1),),
    of_boxes=lesson_of_boxes(100, electrons=512),
    of_pairs=lesson_of_pairs(100),
)


class Theirs:
    """The published model's answers."""

    name = "published model"

    def __init__(self, boxes: Sequence[cases.Published]) -> None:
        self._boxes = {box.sample.key: box for box in boxes}

    def guess(self, sample: Sample, region: str) -> Prediction:
        box = self._boxes[sample.key]
        return Prediction(
            clouds=box.clouds, spectra={} if box.spectrum is None else {"spectrum": box.spectrum}
        )


class WithoutRoughness:
    """Keeps that input of a predictor out of the error of its spectra."""

    def __init__(self, predictor: Predictor) -> None:
        self.name = predictor.name
        self._predictor = predictor

    def guess(self, sample: Sample, region: str) -> Prediction:
        guess = self._predictor.guess(sample, region)
        spectra = {name: s for name, s in guess.spectra.items() if name != cases.ROUGHNESS}
        return dataclasses.replace(guess, spectra=spectra)


# ---------------------------------------------------------------- what all trials share


class Trial:
    """Cases that are learnt from together: simulations, training, tables."""

    def __init__(self, lesson: Lesson, learnt: Runs, folder: Path) -> None:
        self._lesson, self._learnt, self._folder = lesson, learnt, folder
        self.recipe = lesson.recipe
        self.seen = [
            sample
            for case, seeds in learnt
            for seed in range(1, seeds + 1)
            for sample in case.samples(folder / "simulated", seed)
        ]
        self.said: list[str] = []

    def unseen(self) -> list[Sample]:
        """Of the last case, the first seed that was not learnt from."""
        case, seeds = self._learnt[-1]
        return list(case.samples(self._folder / "simulated", seeds + 1))

    def learn(
        self,
        name: str,
        recipe: Recipe,
        samples: Sequence[Sample],
        known: Sequence[Sample] = (),
        start: Mapping[str, Array] | None = None,
    ) -> Path:
        """The folder of its checkpoints. Of a box as many electrons are shown as a run would."""
        folder, said = self._folder / name, Lines(name, recipe.steps)
        new, old = (cut(some, slice(self._lesson.electrons)) for some in (samples, known))
        per_sample = min(recipe.per_sample, 0.5 * recipe.steps / len(new))  # half the time for all
        recipe = dataclasses.replace(recipe, per_sample=per_sample)
        train(recipe, new, folder, known=old, start=start, on_step=said)
        return folder

    def guessers(self, checkpoint: Path, training: Sequence[Sample]) -> list[Predictor]:
        """The model, its autoencoder, and the baselines that know the same samples."""
        state, scale = scale_of(self.recipe, checkpoint)
        trained = ModelPredictor(self.recipe.model, state, scale, draws=DRAWS, seed=1)
        named = regions(training, trained.cloud)
        others = baselines(
            training, named, scale, cloud=trained.cloud, spectra=trained.spectra, seed=1
        )
        return [trained, AutoencoderPredictor(trained), *others]

    def judged(self, samples: Sequence[Sample], guessers: Sequence[Predictor]) -> list[Row]:
        """Rows of all boxes; half of their electrons are the truth, the others the box again."""
        truth, again = (cut(samples, slice(first, None, 2)) for first in (0, 1))
        everyone: list[Predictor] = [
            *map(WithoutRoughness, guessers),
            ResamplingPredictor(again, "particles"),
        ]
        named = regions(samples, "particles")
        return [
            r
            for _, _, rows in evaluate_predictors(truth, named, everyone, "particles")
            for r in rows
        ]

    def say(self, title: str, rows: Sequence[Row]) -> None:
        """A table on the screen and, with the others, in results.md."""
        self.said += [f"## {title}", markdown(rows)]
        print("\n\n".join(["", *self.said[-2:], ""]), flush=True)
        write_csv(self._folder / f"{title.replace(' ', '-').lower()}.csv", rows)


def cut(samples: Sequence[Sample], electrons: slice) -> list[Sample]:
    """The same boxes with only some of their electrons."""
    return [
        dataclasses.replace(s, arrays={**s.arrays, "particles": s.arrays["particles"][electrons]})
        for s in samples
    ]


def of(rows: Sequence[Row], who: str) -> Row:
    """Means over all boxes of one guesser's rows."""
    return mean([r for r in rows if r["of"] == who])


def curve(trial: Trial, folder: Path, samples: Sequence[Sample]) -> list[Row]:
    """Errors of the model after so many steps, over all of these samples."""
    found = []
    for step, path in checkpoints(folder).items():
        state, scale = scale_of(trial.recipe, path)
        model = ModelPredictor(trial.recipe.model, state, scale, draws=DRAWS, seed=1)
        found.append({"steps": step, **of(trial.judged(samples, [model]), model.name)})
    return found


# ---------------------------------------------------------------- the two trials


def on_boxes(size: Size, data: Path | None, folder: Path) -> list[Row]:
    """The published boxes, beside their published predictions."""
    trial = Trial(size.of_boxes, size.boxes, folder)
    steps = trial.recipe.steps

    def learn(seed: int) -> Path:
        recipe = dataclasses.replace(trial.recipe, seed=seed)
        return trial.learn(f"boxes-{seed}", recipe, trial.seen)

    if data is None:
        guessers = trial.guessers(checkpoints(learn(1))[steps], trial.seen)
        rows = trial.judged(trial.unseen(), guessers)
        trial.say("Boxes of an unseen Billow simulation", by_region(rows))
        return compared("unseen simulation, boxes", rows, NEAREST)
    real = cases.published(data)
    samples = [box.sample for box in real]
    curves = {path: curve(trial, path, samples) for path in map(learn, range(1, TRAININGS + 1))}
    trial.say("Published boxes by training", [errors[-1] for errors in curves.values()])
    learnt = sorted(curves, key=lambda path: curves[path][-1]["w1_x"])[TRAININGS // 2]
    guessers = trial.guessers(checkpoints(learnt)[steps], trial.seen)
    rows = trial.judged(samples, [*guessers, Theirs(real)])
    trial.say("Published boxes", by_region(rows))
    each = [
        {"box": r["box"], "region": r["region"], "of": r["of"], **mean([r])}
        for r in rows
        if r["of"] in ("model", Theirs.name)
    ]
    trial.say("Published boxes one by one", each)
    trial.say("Published boxes by training steps", curves[learnt])
    return compared("published boxes", rows, Theirs.name)


def on_pairs(size: Size, data: Path | None, folder: Path) -> list[Row]:
    """The recorded pairs, after learning from ours, and after the early ones were streamed, too."""
    trial = Trial(size.of_pairs, size.pairs, folder)
    learnt = trial.learn("pairs", trial.recipe, trial.seen)
    last = checkpoints(learnt)[trial.recipe.steps]
    if data is None:
        rows = trial.judged(trial.unseen(), trial.guessers(last, trial.seen))
        trial.say("Pairs of an unseen Billow simulation", by_time(rows))
        return compared("unseen simulation, pairs", rows, NEAREST)
    real = cases.recorded(next(data.rglob("khi3d_pairs.npz")))
    early = [s for s in real if s.box.index not in LEFT_OUT and s.iteration <= EARLY]
    steps = trial.recipe.steps
    recipe = dataclasses.replace(
        trial.recipe, now=len(early), phases=((steps // 4, 5e-4), (steps // 3, 1e-4))
    )
    state, _ = scale_of(recipe, last)
    streamed = trial.learn("fine-tuned", recipe, early, known=trial.seen, start=state)
    both = (
        ("own simulation alone", last, trial.seen),
        ("early pairs streamed", checkpoints(streamed)[recipe.steps], [*trial.seen, *early]),
    )
    later = [s for s in real if s.box.index not in LEFT_OUT and s.iteration > EARLY]
    left_out = [s for s in real if s.box.index in LEFT_OUT]
    found = []
    for name, checkpoint, training in both:
        guessers = trial.guessers(checkpoint, training)
        for which, samples in (("later pairs", later), ("boxes left out", left_out)):
            rows = trial.judged(samples, guessers)
            trial.say(f"{which}, {name}".capitalize(), by_time(rows))
            found += compared(f"{which}, {name}", rows, NEAREST)
    return found


# ---------------------------------------------------------------- the bench


def compared(case: str, rows: Sequence[Row], peer: str) -> list[dict[str, Any]]:
    """The bench's rows: errors of the model beside those of a peer."""
    ours, theirs = of(rows, "model"), of(rows, peer)
    costs = {
        "W1 of u_x [m_e c]": "w1_x",
        "W1 of u_y [m_e c]": "w1_y",
        "W1 of u_z [m_e c]": "w1_z",
        "rms error of spectra [ln]": "spectrum_square",
    }
    found = [row(case, u, ours[name], peer, theirs[name]) for u, name in costs.items()]
    wrong = [1.0 - one["direction"] for one in (ours, theirs)]
    return [
        *found,
        {
            **row(case, "draws in the wrong direction", 1.0, peer, wrong[1]),
            "billow": wrong[0],
            "ratio": wrong[1] / wrong[0] if wrong[0] else None,
        },
    ]


def run(*, quick: bool, data: Path | None = None) -> list[dict[str, Any]]:
    """Simulate, learn, judge; what is in runs/bench-inversion/ already is not done again."""
    size, folder = (QUICK, KEPT / "quick") if quick else (FULL, KEPT)
    rows = [*on_boxes(size, data, folder), *on_pairs(size, data, folder)]
    show("Inversion of spectra: errors", rows, digits=4)
    return rows
