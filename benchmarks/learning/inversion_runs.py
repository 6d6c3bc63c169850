"""Run an example that infers momenta from spectra, and score it on unseen simulations."""

from __future__ import annotations

import shutil
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import yaml
from scipy.spatial.distance import cdist

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import timed
from learners.evaluation.baselines import NearestSampleBaseline, RidgeBaseline
from learners.evaluation.evaluator import Evaluation
from learners.evaluation.inversion import inversion_scores
from learners.evaluation.metrics import coverage, direction_accuracy
from workflow.commands.evaluation.checkpoint_samples import replay_samples
from workflow.commands.evaluation.evaluate import make_samples
from workflow.commands.evaluation.spectrum_axes import spectrum_axes
from workflow.commands.evaluation.trained import find_trained_run
from workflow.data import plugins
from workflow.data.types import Array, Sample
from workflow.driver.planning.adapters import build_augmentation
from workflow.ingest.ensemble.history import OUTPUT, journal_path
from workflow.scoring.distributions import crps, quantiles
from workflow.scoring.lookup import COUNTS, lookup_crps, spectrum_mirrors
from workflow.state.checkpoint import inference_weights, read_checkpoint
from workflow.state.journal import read_journal
from workflow.system.progress import Progress

UNSEEN_SEED = 2001
DRAWS = 19  # per box; the second lowest and second highest bound an interval of 80 %
SPECTRA = ("spectrum", "opposite")
BASELINES = (NearestSampleBaseline.name, RidgeBaseline.name)
SCORES = {  # field of `InversionScores`: its description, and which baseline is the better one
    "counter_error": ("error of a draw's counter-streaming fraction", min),
    "counter_error_of_mean": ("error of its mean over the draws", min),
    "vortex_auc": ("AUC of vortex against bulk", max),
}


class Score(NamedTuple):
    model: float
    baseline: float | None = None


def run_example(example: Path, folder: Path, options: Sequence[str]) -> float:
    """Run an example anew, and return the duration of the whole command [s]."""
    shutil.rmtree(folder, ignore_errors=True)
    command = [sys.executable, "-m", "billow", "run", str(example), *options]
    return timed(lambda: call([*command, "--out", folder.absolute()]))


def unseen_samples(example: Path, folder: Path, members: int) -> list[Sample]:
    """Simulate an example with other seeds, and return the samples that its run would make."""
    trained, file = find_trained_run(folder), folder.with_name("unseen.yaml")
    config = yaml.safe_load(example.read_text())
    config["seed"] = UNSEEN_SEED
    config["source"]["ensemble"]["members"] = members
    file.write_text(yaml.safe_dump(config))
    (samples,) = make_samples([file], trained, Progress(plain=True), seeds=[UNSEEN_SEED])
    return [*samples]


def score_run(folder: Path, unseen: Sequence[Sample]) -> dict[str, Score]:
    """Evaluate a run as `billow evaluate --plot` does, and return its scores by description."""
    trained = find_trained_run(folder)
    config = trained.config
    state, moments, _ = read_checkpoint(trained.checkpoint)
    training = replay_samples(trained.checkpoint)
    evaluation = Evaluation(
        unseen,
        model=plugins.build(config.learners.model, "model"),
        state=inference_weights(state),
        normaliser=plugins.build(config.transforms.normaliser or {}, "normaliser"),
        moments=moments,
        draws=DRAWS,
        seed=config.seed,
        replayed=training,
        mirrors=spectrum_mirrors(build_augmentation(config, trained.stages)),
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
    return flow_scores(folder, unseen) | scores


def flow_scores(folder: Path, samples: Sequence[Sample]) -> dict[str, Score]:
    """Score a run's draws of u_x, which is the only column that the samples need."""
    model = billow.load_model(folder)
    errors, directions, covered = [], [], []
    for seed, sample in enumerate(samples):
        spectra = {name: sample.arrays[name][None] for name in SPECTRA}
        drawn, truth = model.draw(spectra, clouds=DRAWS, seed=seed)[0], sample.arrays["particles"]
        errors.append(crps(quantiles(drawn[..., 0]), quantiles(truth[:, 0])).mean())
        directions.append(direction_accuracy(drawn, truth))
        covered.append(coverage(drawn, truth, columns=1))
    error = float(np.mean(errors))
    of_lookup = neighbours_crps(folder, find_trained_run(folder).replay_samples(), samples)
    return {
        "CRPS of u_x in m_e c": Score(error, of_lookup),
        "CRPS over that of the look-up": Score(error / of_lookup),
        "draws with the right direction": Score(float(np.nanmean(directions))),
        "coverage of 80 % intervals": Score(float(np.mean(covered))),
    }


def neighbours_crps(folder: Path, training: Sequence[Sample], unseen: Sequence[Sample]) -> float:
    """Return the CRPS of u_x if the k nearest training spectra supply the draws.

    Like the model, this baseline also knows each sample's mirror image. k is chosen on the training
    samples, whose neighbours then come from the other simulations.
    """
    spectra, flows = _features(training)
    outputs = (event for event in read_journal(journal_path(folder)) if event["event"] == OUTPUT)
    member_of = {output["iteration"]: output["member"] for output in outputs}
    members = np.array([member_of[sample.iteration] for sample in training])
    known = np.vstack([spectra, np.roll(spectra, spectra.shape[1] // 2, axis=1)])
    draws = np.vstack([flows, -flows[:, ::-1]])

    def score(distances: Array, truth: Array, count: int) -> float:
        nearest = np.argsort(distances, axis=1)[:, :count]
        return lookup_crps(draws[nearest.T], truth, count)

    distances = cdist(spectra, known)
    distances[members[:, None] == np.tile(members, 2)] = np.inf
    count = min(COUNTS, key=lambda count: score(distances, flows, count))
    spectra, truth = _features(unseen)
    return score(cdist(spectra, known), truth, count)


def _features(samples: Sequence[Sample]) -> tuple[Array, Array]:
    """Return both spectra (samples, frequencies), and the quantiles of u_x (samples, levels)."""
    spectra = [np.concatenate([sample.arrays[name] for name in SPECTRA]) for sample in samples]
    flows = [quantiles(sample.arrays["particles"][:, 0]) for sample in samples]
    return np.stack(spectra), np.stack(flows)


def median_rows(runs: Sequence[Mapping[str, Score]]) -> list[dict[str, Any]]:
    """Return a result row for each score of some runs."""
    return [_median_row(title, [run[title] for run in runs]) for title in runs[0]]


def _median_row(title: str, scores: Sequence[Score]) -> dict[str, Any]:
    baselines = [score.baseline for score in scores if score.baseline is not None]
    return {
        "case": title,
        "unit": "",
        "billow": statistics.median(score.model for score in scores),
        "peer": "baseline" if baselines else None,
        "peer_value": statistics.median(baselines) if baselines else None,
        "ratio": None,
        "runs": [score._asdict() for score in scores],
    }
