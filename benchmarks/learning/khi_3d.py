"""Accuracy of the example khi-3d on simulations with unseen seeds.

    billow bench khi_3d

The example runs three times on Ray, each time with other simulations and weights. The baselines are
fitted to the samples in each run's replay buffers. So is a second model, which sees no frequencies
near the Nyquist cutoff: that artefact depends on the flow direction. Runs, tables and figures are
kept in runs/bench-khi-3d/, and finished runs are reused.
"""

from __future__ import annotations

import json
import shutil
import statistics
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import yaml

from benchmarks.common.processes import call
from benchmarks.common.rows import show
from benchmarks.learning import inversion_training as offline
from learners.evaluation.baselines import NearestSampleBaseline, RidgeBaseline
from learners.evaluation.evaluator import Evaluation
from learners.evaluation.inversion import inversion_scores
from learners.evaluation.metrics import direction_accuracy
from learners.evaluation.predictors import ModelPredictor
from workflow import plugins
from workflow.evaluation.checkpoint_samples import replay_samples
from workflow.evaluation.evaluate import make_samples
from workflow.evaluation.spectrum_axes import spectrum_axes
from workflow.evaluation.trained import TrainedRun, find_trained_run
from workflow.state.checkpoint import inference_weights, read_checkpoint
from workflow.types import Sample
from workflow.utils.progress import Progress

KEPT = Path("runs") / "bench-khi-3d"
UNSEEN_SEED = 1001
DRAWS = 19  # per box; the second lowest and second highest bound an interval of 80 %
EVERY = 3  # outputs between those that are scored, as neighbours are alike
BELOW_CUTOFF = 384  # frequencies up to 30 omega_pe; the flows' cutoffs are at 41 and 62
BASELINES = (NearestSampleBaseline.name, RidgeBaseline.name)
SCORES = {  # field of `InversionScores`: its description, and which baseline is the better one
    "direction": ("draws with the right direction", max),
    "counter_error": ("error of a draw's counter-streaming fraction", min),
    "counter_error_of_mean": ("error of its mean over the draws", min),
    "crps_x": ("CRPS of u_x in m_e c", min),
    "vortex_auc": ("AUC of vortex against bulk", max),
}


class Size(NamedTuple):
    seeds: Sequence[int]  # of the runs
    overrides: Sequence[str]
    unseen_members: int
    offline_steps: int


class Score(NamedTuple):
    model: float
    baseline: float | None = None


FULL = Size(seeds=(7, 8, 9), overrides=(), unseen_members=4, offline_steps=2000)
QUICK = Size(
    seeds=(7,),
    overrides=("source.ensemble.members=2", "limits.steps_after_end=200"),
    unseen_members=1,
    offline_steps=100,
)


def run_example(folder: Path, overrides: Sequence[str]) -> float:
    """Run the example unless it has finished in this folder, and return its duration [s]."""
    summary = folder / "summary.json"
    if not (summary.exists() and json.loads(summary.read_text())["status"] == "ended"):
        shutil.rmtree(folder, ignore_errors=True)
        command = [sys.executable, "-m", "billow", "run", str(offline.EXAMPLE), *overrides]
        call([*command, "--out", folder.absolute()])
    return float(json.loads(summary.read_text())["wall_s"])


def unseen_samples(trained: TrainedRun, members: int, file: Path) -> list[Sample]:
    """Write a config with other seeds to a file, and return some outputs of its simulations."""
    config = yaml.safe_load(offline.EXAMPLE.read_text())
    config["seed"] = UNSEEN_SEED
    config["source"]["ensemble"]["members"] = members
    file.write_text(yaml.safe_dump(config))
    (samples,) = make_samples([file], trained, Progress(plain=True), seeds=[UNSEEN_SEED])
    outputs = sorted({sample.time_s for sample in samples})[::EVERY]
    return [sample for sample in samples if sample.time_s in outputs]


def score_run(folder: Path, unseen: Sequence[Sample]) -> dict[str, Score]:
    """Evaluate a run as `billow evaluate --plot` does, and return its scores by description."""
    trained = find_trained_run(folder)
    config = trained.config
    state, moments, _ = read_checkpoint(trained.checkpoint)
    evaluation = Evaluation(
        unseen,
        model=plugins.build(config.learners.model, "model"),
        state=inference_weights(state),
        normaliser=plugins.build(config.transforms.normaliser or {}, "normaliser"),
        moments=moments,
        draws=DRAWS,
        seed=config.seed,
        replayed=replay_samples(trained.checkpoint),
    )
    evaluation.go(lambda done: None)
    out = folder / "unseen"
    out.mkdir(exist_ok=True)
    evaluation.write(out)
    evaluation.draw(out, config.name, spectrum_axes(trained.chain, [], folder, config))

    model = inversion_scores(evaluation.rows)
    baselines = [inversion_scores(evaluation.rows, name) for name in BASELINES]
    scores = {
        title: Score(getattr(model, name), better(getattr(scores, name) for scores in baselines))
        for name, (title, better) in SCORES.items()
    }
    return scores | {"coverage of 80 % intervals": Score(model.covered_x)}


def direction_below_cutoff(folder: Path, unseen: Sequence[Sample], steps: int) -> float:
    """Train on a run's samples without the high frequencies; return the direction's accuracy."""
    trained = find_trained_run(folder)
    samples = [*map(_below_cutoff, replay_samples(trained.checkpoint))]
    recipe = offline.example_recipe(steps, spectra={"spectrum": BELOW_CUTOFF})
    recipe = replace(recipe, seed=trained.config.seed, per_sample=1 / len(samples))
    out = folder / "below-cutoff"
    offline.train(recipe, samples, out)
    state, scale = offline.scale_of(recipe, offline.checkpoints(out)[steps])
    model = ModelPredictor(recipe.model, state, scale, draws=DRAWS, seed=recipe.seed)
    shares = []
    for sample in map(_below_cutoff, unseen):
        clouds = model.guess(sample, "").clouds
        assert clouds is not None
        shares.append(direction_accuracy(clouds, sample.arrays["particles"]))
    return float(np.nanmean(shares))


def _below_cutoff(sample: Sample) -> Sample:
    spectrum = sample.arrays["spectrum"][:BELOW_CUTOFF]
    return replace(sample, arrays={**sample.arrays, "spectrum": spectrum})


def _median_row(title: str, scores: Sequence[Score]) -> dict[str, Any]:
    baselines = [score.baseline for score in scores if score.baseline is not None]
    return {
        "case": title,
        "unit": "",
        "billow": statistics.median(score.model for score in scores),
        "peer": "better baseline" if baselines else None,
        "peer_value": statistics.median(baselines) if baselines else None,
        "ratio": None,
        "runs": [score._asdict() for score in scores],
    }


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three runs, or the scores of one short run."""
    size = QUICK if quick else FULL
    root = KEPT / "quick" if quick else KEPT
    runs: dict[Path, dict[str, Score]] = {}
    for seed in size.seeds:
        folder = root / f"seed-{seed}"
        wall_s = run_example(folder, [*size.overrides, f"seed={seed}"])
        runs[folder] = {"duration in minutes": Score(wall_s / 60)}
    first = next(iter(runs))
    unseen = unseen_samples(find_trained_run(first), size.unseen_members, root / "unseen.yaml")
    for folder, scores in runs.items():
        scores.update(score_run(folder, unseen))
        direction = direction_below_cutoff(folder, unseen, size.offline_steps)
        scores["right direction, below the cutoff"] = Score(direction)
    rows = [_median_row(title, [run[title] for run in runs.values()]) for title in runs[first]]
    show(f"khi-3d on {len(unseen)} boxes of unseen simulations", rows, digits=4)
    return rows
