"""Accuracy of the example khi-3d on simulations with unseen seeds.

    billow bench khi_3d --data FOLDER

The example runs three times on Ray, each time with other simulations and weights. The baselines are
fitted to the samples in each run's replay buffers. If FOLDER has a `pairs.npz` with PIConGPU's
spectra along +x and -x, the models are tested on those too. Runs, tables and figures are kept in
runs/bench-khi-3d/, and finished runs are reused.
"""

from __future__ import annotations

import json
import shutil
import statistics
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import yaml
from scipy.spatial.distance import cdist

from benchmarks.common.processes import call
from benchmarks.common.rows import show
from benchmarks.learning import inversion_training as offline
from learners.evaluation.baselines import NearestSampleBaseline, RidgeBaseline
from learners.evaluation.evaluator import Evaluation
from learners.evaluation.inversion import inversion_scores
from learners.evaluation.metrics import direction_accuracy
from learners.evaluation.predictors import ModelPredictor, Scaler
from transforms.spectrum import LogSpectrum
from workflow import plugins
from workflow.ensemble.history import OUTPUT, journal_path
from workflow.errors import ConfigError
from workflow.evaluation.checkpoint_samples import replay_samples
from workflow.evaluation.evaluate import make_samples
from workflow.evaluation.spectrum_axes import spectrum_axes
from workflow.evaluation.trained import TrainedRun, find_trained_run
from workflow.ingest import chain as chains
from workflow.scoring.scores import crps, quantiles
from workflow.state.checkpoint import inference_weights, read_checkpoint
from workflow.state.journal import read_journal
from workflow.types import Array, Box, Frame, Sample, Unit
from workflow.utils.progress import Progress

KEPT = Path("runs") / "bench-khi-3d"
UNSEEN_SEED = 2001
DRAWS = 19  # per box; the second lowest and second highest bound an interval of 80 %
SPECTRA = ("spectrum", "opposite")
RECORD = "Amplitude_distributed"
NEIGHBOURS = (1, 2, 3, 5, 8, 16)
CRPS = "CRPS of u_x in m_e c"
BASELINES = (NearestSampleBaseline.name, RidgeBaseline.name)
SCORES = {  # field of `InversionScores`: its description, and which baseline is the better one
    "direction": ("draws with the right direction", max),
    "counter_error": ("error of a draw's counter-streaming fraction", min),
    "counter_error_of_mean": ("error of its mean over the draws", min),
    "crps_x": (CRPS, min),
    "vortex_auc": ("AUC of vortex against bulk", max),
}


class Size(NamedTuple):
    seeds: Sequence[int]  # of the runs
    overrides: Sequence[str]
    unseen_members: int


class Score(NamedTuple):
    model: float
    baseline: float | None = None


FULL = Size(seeds=(7, 8, 9), overrides=(), unseen_members=4)
QUICK = Size(
    seeds=(7,),
    overrides=("source.ensemble.members=3", "limits.steps_after_end=200"),
    unseen_members=1,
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
    """Write a config with other seeds to a file, and return the samples of its simulations."""
    config = yaml.safe_load(offline.EXAMPLE.read_text())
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
    best = min(neighbours_crps(folder, training, unseen), *(other.crps_x for other in baselines))
    scores[CRPS] = Score(model.crps_x, best)
    scores["CRPS over that of the best baseline"] = Score(model.crps_x / best)
    return scores | {"coverage of 80 % intervals": Score(model.covered_x)}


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
        return float(crps(draws[nearest.T], truth).mean())

    distances = cdist(spectra, known)
    distances[members[:, None] == np.tile(members, 2)] = np.inf
    count = min(NEIGHBOURS, key=lambda count: score(distances, flows, count))
    spectra, truth = _features(unseen)
    return score(cdist(spectra, known), truth, count)


def _features(samples: Sequence[Sample]) -> tuple[Array, Array]:
    """Return both spectra (samples, frequencies), and the quantiles of u_x (samples, levels)."""
    spectra = [np.concatenate([sample.arrays[name] for name in SPECTRA]) for sample in samples]
    flows = [quantiles(sample.arrays["particles"][:, 0]) for sample in samples]
    return np.stack(spectra), np.stack(flows)


def direction_on_picongpu(folder: Path, pairs: Path) -> float:
    """Return the share of a run's draws that have the direction of PIConGPU's boxes."""
    trained = find_trained_run(folder)
    config = trained.config
    state, moments, _ = read_checkpoint(trained.checkpoint)
    normaliser = plugins.build(config.transforms.normaliser or {}, "normaliser")
    model = ModelPredictor(
        plugins.build(config.learners.model, "model"),
        inference_weights(state),
        Scaler(normaliser=normaliser, moments=moments),
        draws=DRAWS,
        seed=config.seed,
    )
    stages = [stage for stage in trained.chain if isinstance(stage, LogSpectrum)]
    shares = []
    for frame, flow in _picongpu_boxes(pairs):
        sample = chains.run(stages, frame, seed=config.seed)
        assert isinstance(sample, Sample)
        cloud = np.zeros((len(flow), 6), np.float32)  # the draws do not depend on it
        sample = replace(sample, arrays={**sample.arrays, "particles": cloud})
        clouds = model.guess(sample, "").clouds
        assert clouds is not None
        shares.append(direction_accuracy(clouds, flow[:, None]))
    return float(np.nanmean(shares))


def _picongpu_boxes(pairs: Path) -> Iterator[tuple[Frame, Array]]:
    """Yield each box's radiation, and the quantiles of its u_x."""
    data = np.load(pairs)
    units = {RECORD: Unit(si=float(data["unitSI"]))}
    box = Box(index=0, offset=(), extent=())
    empty = Frame(stream="", iteration=0, time_s=0.0, dt_s=0.0, box=box, arrays={}, units=units)
    for key in (key for key in data if key.endswith("_power")):
        flows = data[key.replace("_power", "_ux_quantiles")]
        for power, flow in zip(data[key], flows, strict=True):
            yield replace(empty, arrays={RECORD: power}), flow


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


def run(*, quick: bool, data: Path | None = None) -> list[dict[str, Any]]:
    """Return the medians of three runs, or the scores of one short run."""
    size = QUICK if quick else FULL
    root = KEPT / "quick" if quick else KEPT
    pairs = next(data.rglob("pairs.npz"), None) if data else None
    if data and pairs is None:
        raise ConfigError(f"{data} contains no pairs.npz.")
    runs: dict[Path, dict[str, Score]] = {}
    for seed in size.seeds:
        folder = root / f"seed-{seed}"
        wall_s = run_example(folder, [*size.overrides, f"seed={seed}"])
        runs[folder] = {"duration in minutes": Score(wall_s / 60)}
    first = next(iter(runs))
    unseen = unseen_samples(find_trained_run(first), size.unseen_members, root / "unseen.yaml")
    for folder, scores in runs.items():
        scores.update(score_run(folder, unseen))
        if pairs is not None:
            scores["right direction on PIConGPU"] = Score(direction_on_picongpu(folder, pairs))
    rows = [_median_row(title, [run[title] for run in runs.values()]) for title in runs[first]]
    show(f"khi-3d on {len(unseen)} boxes of unseen simulations", rows, digits=4)
    return rows
