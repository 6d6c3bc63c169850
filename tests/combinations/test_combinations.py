"""Every combination of features plans, resumes, predicts and exports correctly. All run inline.

A few seeds, which follow from the number of commits, are medium tests. The others are slow.
"""

from dataclasses import dataclass
from pathlib import Path

import adios2
import numpy as np
import pytest
import torch

import billow
from tests.combinations.features import CHECKPOINT_EVERY, Features, config_of, draw, write
from tests.combinations.reference import SPEED, Reference, assert_close, vrmse
from tests.combinations.user_code import StoppingAdam
from tests.integration.pytorch.kit import program
from tests.support.checkout import commit_number
from workflow.commands.cli.app import main
from workflow.monitor.run_data import RunData

SEEDS = 60
SEEDS_IN_CI = 4
TURNS = SEEDS // SEEDS_IN_CI
UNSEEN_OUTPUTS = 7


@dataclass(frozen=True)
class Trial:
    """A combination and its unbroken run."""

    features: Features
    config: dict
    run: RunData
    unseen: Path  # the file of another simulation
    unseen_outputs: list

    def model(self):
        return load(self.run.folder)


def seeds():
    turn = commit_number() % TURNS
    for seed in range(SEEDS):
        marker = pytest.mark.medium if seed % TURNS == turn else pytest.mark.slow
        yield pytest.param(seed, id=f"seed-{seed:02}", marks=marker)


@pytest.fixture(scope="module", params=list(seeds()))
def trial(request, tmp_path_factory):
    features = draw(request.param)
    print(features)
    folder = tmp_path_factory.mktemp("combination")
    config = config_of(features, folder)
    unseen = folder / "unseen.bp5"
    outputs = write(unseen, features, seed=99, outputs=UNSEEN_OUTPUTS, speed=SPEED)
    run = billow.run(config, out=folder / "run", inline=True)
    return Trial(features, config, run, unseen, outputs)


def load(path):
    return billow.load_model(path, trust="tests")


def result_of(run):
    summary, model = run.summary, load(run.folder)
    moments = sorted(model.moments.items())
    return {
        "steps": summary["training_steps"],
        "weights": summary["weights_digest"],
        "loss": summary["loss_last"],
        "trained samples": summary["ledger"]["trained"],
        "delivered weights": (model.about["step"], model.about["weights_digest"]),
        "samples in the statistics": model.about["samples"],
        "means": [float(np.sum(values)) for name, values in moments if name.endswith("mean")],
    }


def inferred(trial, name, folder):
    """Return a variable that `billow infer` writes for the unseen simulation."""
    out = str(folder / "inferred.bp5")
    arguments = [str(trial.run.folder), "--on", str(trial.unseen), "--out", out, "--plain"]
    assert main(["infer", *arguments]) == 0
    with adios2.Stream(out, "r") as stream:
        steps = (step for step in stream.steps() if name in step.available_variables())
        return np.concatenate([step.read(name) for step in steps])


def test_the_run_is_clean(trial):
    summary = trial.run.summary
    assert summary["ledger_closed"]
    assert summary["weights_agree"]
    assert not summary["suspects"]
    assert not summary["updates_skipped"]


def test_check_counts_the_steps_and_samples_of_the_run(trial):
    plan, summary = billow.check(trial.config), trial.run.summary
    if not (plan and plan["steps"]):
        pytest.skip("`check` did not count this source in time")
    assert plan["steps"] == summary["training_steps"]
    if not trial.features.limits_steps:
        assert plan["samples"] == summary["samples"]


def test_an_interrupted_run_ends_like_an_unbroken_one(trial, tmp_path, monkeypatch):
    """Odd seeds continue from an older checkpoint, and the others are stopped by a signal."""
    features, steps = trial.features, trial.run.summary["training_steps"]
    if features.seed % 2 and steps > CHECKPOINT_EVERY:
        older = trial.run.folder / f"checkpoints/step-{CHECKPOINT_EVERY:06}"
        resumed = billow.resume(older, out=tmp_path / "resumed", inline=True)
    else:
        calls = 1 + features.learners * (1 + int(features.stop_fraction * steps))
        monkeypatch.setattr(StoppingAdam, "calls_left", calls)
        stopped = billow.run(trial.config, out=tmp_path / "stopped", inline=True)
        assert StoppingAdam.calls_left <= 0
        resumed = billow.resume(stopped.folder, inline=True)
    assert result_of(resumed) == result_of(trial.run)


def test_every_way_to_use_the_model_agrees(trial, tmp_path):
    if trial.features.kind == "particles":
        check_particle_model(trial, tmp_path)
        return
    reference = Reference(trial.features, trial.run, trial.model(), trial.unseen_outputs)
    tolerance = 0.3 if trial.features.autocast else 2e-3
    check_predictions(trial, reference, tolerance, tmp_path)
    check_rollout(trial, reference, 3 * tolerance)
    check_exports(trial, reference, tolerance, tmp_path)
    check_scores(trial, reference, tolerance / 5, tmp_path)


def check_predictions(trial, reference, tolerance, folder):
    model, batch = trial.model(), reference.batch(reference.inputs)
    expected = reference.predict(reference.inputs)
    assert_close(model.predict(batch)["target"], expected, tolerance)
    assert_close(model.module()(*map(torch.tensor, batch.values())).detach(), expected, tolerance)
    assert_close(inferred(trial, "prediction/target", folder), expected, tolerance)
    time = {"time_s": UNSEEN_OUTPUTS} if "time" in trial.features.parameters else {}
    after_the_file = reference.predict(reference.input_after(reference.frames)[None])
    assert_close(model.predict(trial.unseen, **time)["target"], after_the_file, tolerance)


def check_rollout(trial, reference, tolerance):
    features = trial.features
    frames = trial.model().rollout(
        reference.inputs[:1, : 2 * features.history],
        UNSEEN_OUTPUTS - features.history,
        given=reference.given[None] if features.given else None,
        parameters={"speed": SPEED} if features.parameters else None,
        time_s=features.history - 1 if "time" in features.parameters else None,
        mesh=reference.mesh or None,
    )
    assert_close(frames[0], reference.rollout(), tolerance)


def check_exports(trial, reference, tolerance, folder):
    batch = reference.batch(reference.inputs)
    exported = load(billow.export(trial.run, folder / "model.safetensors", allow_failing=True))
    assert_close(exported.predict(batch)["target"], trial.model().predict(batch)["target"], 1e-12)
    if trial.features.stop_fraction < 0.25:  # three seeds in ten, as tracing is slow
        found = program(trial.run, folder / "model.pt2")(*map(torch.tensor, batch.values()))
        assert_close(found, reference.predict(reference.inputs), tolerance)


def check_scores(trial, reference, tolerance, folder):
    if trial.run.summary["held_out_samples"]:  # a run may stop before its first validation member
        assert billow.evaluate(trial.run, out=folder / "own")["folder"]
    scores = billow.evaluate(trial.run, trial.unseen, out=folder / "unseen")
    history = trial.features.history
    truth = reference.frames[history:]
    one_step = vrmse(reference.predict(reference.inputs), truth)
    persistence = vrmse(reference.frames[history - 1 : -1], truth)
    rollout = vrmse(reference.rollout()[1:], truth[1:])
    assert scores["one_step"]["model"] == pytest.approx(one_step, rel=tolerance)
    assert scores["one_step"]["persistence"] == pytest.approx(persistence, rel=tolerance)
    assert scores["rollout"]["model"] == pytest.approx(rollout, rel=tolerance)


def check_particle_model(trial, folder):
    """There is no copy of this model in NumPy, so the loaded one is the reference."""
    model = trial.model()
    exported = load(billow.export(trial.run, folder / "model.safetensors", allow_failing=True))
    np.testing.assert_array_equal(exported.encode(model.examples), model.encode(model.examples))
    assert billow.evaluate(trial.run, out=folder / "own", draws=2)["folder"]
    assert billow.evaluate(trial.run, trial.unseen, out=folder / "unseen", draws=2)["folder"]
    latent = inferred(trial, "latent", folder)
    assert len(latent) == UNSEEN_OUTPUTS
    assert np.isfinite(latent).all()
