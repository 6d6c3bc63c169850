"""With `reducer.momentum`, a rule aggregates the learners' momenta."""

from collections import Counter, defaultdict

import numpy as np
import pytest

import billow
from learners.learner import TorchLearner
from learners.peers.phases.momentum import Momentum
from learners.reducers import mixed_trimmed_mean
from tests.support.robust import config, events

pytestmark = pytest.mark.medium

SETTING = {"rule": "mixed_trimmed_mean", "max_byzantine": 1, "momentum": 0.8}
ADAM = "learners.optimizer={use: 'learners.optimizers:Adam', lr: 0.01}"
SOAP = "learners.optimizer={use: 'learners.optimizers:Soap', lr: 0.01}"
TEN = "limits.max_steps=10"
LONG = ("limits.max_steps=20",)


def change_gradients(monkeypatch, change):
    backward = TorchLearner.backward

    def changed(learner, batch, *arguments):
        terms, flat = backward(learner, batch, *arguments)
        change(learner.name, batch, flat[: learner.shape.parameters])
        return terms, flat

    monkeypatch.setattr(TorchLearner, "backward", changed)


def test_the_updates_are_those_of_the_published_method(tmp_path, monkeypatch):
    gradients, updates = defaultdict(dict), {}
    step = TorchLearner.step

    def record(learner, number, flat):
        updates[number] = flat[: learner.shape.parameters].numpy().copy()
        step(learner, number, flat)

    monkeypatch.setattr(TorchLearner, "step", record)
    change_gradients(monkeypatch, lambda name, b, g: gradients[b.step].update({name: g.clone()}))
    billow.run(config(**SETTING), *LONG, inline=True, out=tmp_path / "run")
    momenta = of_updates = 0
    for number in range(20):
        own = np.stack([gradients[number][f"learner-{i}"] for i in range(5)])
        momenta = 0.8 * momenta + 0.2 * own
        of_updates = 0.8 * of_updates + 0.2 * updates[number]
        np.testing.assert_allclose(of_updates, mixed_trimmed_mean(momenta), atol=1e-6)


@pytest.mark.parametrize(
    "overrides",
    [
        [SOAP, "learners.optimizer.clip_norm=0.1", "learners.ema=0.9"],
        [ADAM, "reducer.sends=weights", "reducer.count=2"],
        ["learners.use=tests.simulation.schedules:OwnLearner", "reducer.rule=median"],
    ],
)
def test_a_resume_is_exact(tmp_path, overrides):
    whole = billow.run(config(**SETTING), *overrides, *LONG, inline=True, out=tmp_path / "whole")
    part = billow.run(config(**SETTING), *overrides, inline=True, out=tmp_path / "part")
    resumed = billow.resume(part.folder, *LONG, inline=True)
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("scheme", ["shared_memory", "gloo", "gloo_collective"])
def test_only_a_replacement_starts_without_momentum_and_a_resume_is_exact(
    tmp_path, monkeypatch, scheme
):
    def forget(momentum, name, *arguments):
        calls[name] += 1
        if (name, calls[name]) == ("learner-1", 6):
            momentum.residuals.clear()
        add(momentum, name, *arguments)

    add, calls = Momentum.add, Counter()
    monkeypatch.setattr(Momentum, "add", forget)
    settings = config(3, **SETTING)  # each step waits for all three
    clean = billow.run(settings, *LONG, inline=True, out=tmp_path / "clean")
    kill = "faults=[{at_step: 5, actor: learner-1}]"
    run = billow.run(settings, TEN, kill, f"cluster.scheme={scheme}", out=tmp_path / "run")
    assert run.summary["restarts"] == 1
    run = billow.resume(run.folder, *LONG)
    assert run.summary["weights_digest"] == clean.summary["weights_digest"]


@pytest.mark.parametrize("factor", [np.nan, 1e6])
def test_one_bad_batch_neither_lasts_nor_is_blamed_on_its_learner(tmp_path, monkeypatch, factor):
    def spoil(name, batch, gradient):
        gradient *= factor if (batch.step, batch.part) == (3, 1) else 1

    change_gradients(monkeypatch, spoil)
    run = billow.run(config(**SETTING), *LONG, inline=True, out=tmp_path / "run")
    assert [len(event["used"]) for event in events(run, "reduce/update")[4:]] == [5] * 16
    assert not run.summary["restarts"]
    assert run.summary["loss_last"] < run.summary["loss_first"] / 2
    later = [norm for event in events(run, "reduce/update")[4:] for norm in event["norms"].values()]
    assert max(later) < 10 * max(events(run, "reduce/update")[0]["norms"].values())


@pytest.mark.parametrize("attackers", [[], [2]])
def test_only_an_attacker_is_said_to_oppose_the_others(tmp_path, attackers):
    settings = config(**SETTING) | {"limits": {"steps_after_end": 150}}
    settings["replay"]["batch_size"] = 4
    settings["learners"]["optimizer"]["lr"] = 0.05
    settings["learners"]["attacks"] = {i: {"use": "learners.attacks:SignFlip"} for i in attackers}
    run = billow.run(settings, inline=True, out=tmp_path / "run")
    assert [*run.summary["suspects"]] == [f"learner-{i}" for i in attackers]
