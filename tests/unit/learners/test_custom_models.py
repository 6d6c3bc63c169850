"""Models that users bring: constants, frozen layers, dropout, schedules."""

import json
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch

from learners.deploy import safetensors_file
from learners.inference import loading
from learners.learner import TorchLearner
from learners.networks import on_available_device
from learners.optimizers import SGD, Adam
from learners.reducers.optimizer_shard import shard_state, step_shard
from tests.support.plugins.custom_models import Own, Scheduled
from tests.unit.learners.test_learner import batch, update
from workflow.commands.cli.app import main

OWN = "learners.model={use: 'tests.support.plugins.custom_models:Own'}"


def learner(optimizer, name="learner-0", model=None):
    return TorchLearner(name=name, model=model or Own(), optimizer=optimizer, seed=1)


def test_dropout_is_the_same_for_who_computes_the_same_batch_and_absent_from_a_loss():
    one, other = learner(SGD(lr=0.1)), learner(SGD(lr=0.1), "learner-1")
    torch.rand(5)  # whatever the process has drawn meanwhile
    offers = [who.gradient(batch(step))[1].digest for who in (one, other) for step in (0, 1)]
    assert offers[:2] == offers[2:]
    assert offers[0] != offers[1]
    arrays = batch(3).arrays
    assert one.evaluate(arrays) == one.evaluate(arrays)


@pytest.mark.parametrize("optimizer", [Adam(lr=1e-2, weight_decay=0.1), SGD(lr=0.1)])
def test_a_frozen_layer_stays_as_it_is_and_its_learner_can_be_replaced(optimizer):
    one, other = learner(optimizer), learner(optimizer, "learner-1")
    before = one.state()["weights/frozen.weight"]
    for i in range(3):
        one.apply(update(i, one.gradient(batch(i))[1].values))
    assert np.array_equal(one.state()["weights/frozen.weight"], before)
    assert other.load_state(one.state()) == one.digest()
    further = update(3, one.gradient(batch(3))[1].values)
    assert other.apply(further)["digest"] == one.apply(further)["digest"]


def test_a_learning_rate_follows_the_training_step_wherever_the_step_is_taken():
    one, late = learner(Scheduled(lr=1.0)), learner(Scheduled(lr=1.0), "learner-1")
    ones = np.ones(one.size, dtype=np.float32)
    share = shard_state(one.state(), 0, 1)
    moved = []
    for i in range(3):
        before = one.state()["weights/last.bias"][0]
        one.apply(update(i, ones))
        weights, moments = step_shard(Scheduled(lr=1.0), share, update(i, ones))
        share = weights | moments
        assert share["weights/last.bias"][0] == one.state()["weights/last.bias"][0]
        moved.append(before - one.state()["weights/last.bias"][0])
    assert moved == pytest.approx([1.0, 0.5, 0.25])
    late.load_state(one.state())
    assert late.apply(update(3, ones))["digest"] == one.apply(update(3, ones))["digest"]


@pytest.mark.medium
def test_a_run_with_one_is_repeatable_and_its_export_has_the_same_loss(run_small, tmp_path):
    runs = [run_small(OWN, inline=True, name=name) for name in ("a", "b")]
    digests = {run.summary["weights_digest"] for run in runs}
    assert len(digests) == 1, runs[0].explain()
    safetensors_file.export(runs[0].folder, tmp_path / "own.safetensors")
    held = runs[0].run.validator.state()
    loaded = loading.load(tmp_path / "own.safetensors", trust=("tests",))
    loss = loaded.losses({"particles": held["data/particles"]})["total"]
    assert loss == pytest.approx(runs[0].summary["loss_last"])


@pytest.mark.medium
def test_a_frozen_layer_is_no_hindrance_where_reducers_take_the_step(run_small):
    sends = (OWN, "reducer.count=2", "reducer.sends=weights")
    whole = run_small(*sends, inline=True, name="whole")
    half = run_small(*sends, "limits.max_steps=20", inline=True, name="half")
    resumed = ["run", "--resume", str(half.folder), "--inline", "--plain", "limits.max_steps=1000"]
    assert main(resumed) == 0
    summary = json.loads((half.folder / "summary.json").read_text())
    assert summary["weights_digest"] == whole.summary["weights_digest"]


def test_what_was_trained_on_a_gpu_is_used_on_any_machine(monkeypatch):
    @dataclass(frozen=True)
    class Outer:
        inner: Own
        width: int = 3

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    trained = Outer(inner=Own(device="cuda"))
    assert on_available_device(trained) == replace(trained, inner=Own(device="cpu"))
    assert on_available_device(Own()) is not None
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert on_available_device(trained) is trained
