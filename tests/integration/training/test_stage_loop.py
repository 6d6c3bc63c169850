"""Whole runs with pipeline stages, compared with unsplit and with undisturbed runs."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

import billow
from learners.replay import Shard
from tests.support.runs import run_in, small_config
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.driver.checkpoints import resume
from workflow.driver.checks.dry_run import dry_run
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.errors import ConfigError, PayloadLost
from workflow.runtime.executor import _Raised


def model(network):
    return (
        "learners.model={use: 'learners.supervised:Supervised', inputs: [particles], "
        f"target: particles, network: {{use: tests.support.plugins.staged_models:{network}}}}}"
    )


BASE = (model("Residual"), "transforms.count=1", "limits.max_steps=24")
STAGED = (*BASE, "learners.stages.count=2")
SCHEDULES = {
    "sync": (),
    "hybrid": ("learners.stages={schedule: hybrid, sync_after: 19, activation_density: 0.5}",),
    "greedy": ("learners.stages.schedule=greedy", "learners.stages.activation_density=0.5"),
}


@pytest.fixture(scope="module")
def unsplit(tmp_path_factory):
    return run_in(tmp_path_factory.mktemp("unsplit"), *BASE, inline=True)


def digest(summary):
    assert (summary["status"], summary["training_steps"]) == ("stopped", 24), summary["reason"]
    return summary["weights_digest"]


def resumed(done, *overrides, inline=True):
    saved, built = resume.find(done.folder), plan(small_config(done.folder.parent, *overrides))
    resume.check_compatible(built, saved)
    return Run(built, resume.prepare_folder(saved, None), inline=inline, saved=saved).go()


def killing(victims):
    """Return an `on_turn` that kills the named actors once their step is reached."""

    def on_turn(run):
        members = run.training.reducers.learners.members | run.learners.members
        for step in [step for step in victims if step <= run.training.steps]:
            for name in victims.pop(step):
                run.executor.kill(members[name].node)

    return on_turn


@pytest.mark.medium
def test_sync_gives_the_checkpoint_and_validation_of_the_unsplit_run(tmp_path, unsplit):
    done = run_in(tmp_path, *STAGED, "learners.count=1", "replay.micro_batches=2", inline=True)
    assert digest(done.summary) == digest(unsplit.summary)
    np.testing.assert_equal(*(dict(resume.find(one.folder).state) for one in (done, unsplit)))
    ours, theirs = (
        {(e["step"], e["part"]): e["value"] for e in one.events("learner/loss")}
        for one in (done, unsplit)
    )
    assert ours == theirs
    assert [e["step"] for e in done.events("learner/heldout_loss")] == [10, 20, 24]
    assert done.summary["loss_last"] < done.summary["loss_first"]
    assert done.summary["learners_alive"] == 2
    assert len(billow.load_run(done.folder).tables["stages/block"]) >= 2


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.slow
def test_kills_and_a_resume_leave_the_weights_unchanged(tmp_path, schedule):
    settings = (*STAGED, *SCHEDULES[schedule], "learners.checkpoint_every=5")
    calm = run_in(tmp_path, *settings, inline=True, name="calm")
    kill = killing({3: ["learner-1"], 6: ["evaluator"], 11: ["learner-0", "learner-2"]})
    first = run_in(tmp_path, *settings, "limits.max_steps=17", inline=True, on_turn=kill)
    assert first.summary["restarts"] == 4, first.explain()
    assert digest(resumed(first, *settings)) == digest(calm.summary)
    if schedule == "hybrid":
        for event in calm.events("stages/block"):
            stale = event["schedule"] == "stale"
            assert event["step"] + event["value"] <= 19 if stale else event["step"] >= 19
        sent = {
            e["schedule"]: e["backward_bytes"] / e["value"] for e in calm.events("stages/block")
        }
        assert sent["sync"] == 2 * sent["stale"] > 0


@pytest.mark.slow
def test_a_run_may_be_split_and_joined_on_resume(tmp_path, unsplit):
    done = run_in(tmp_path, *BASE, "limits.max_steps=7", inline=True)
    resumed(done, *STAGED, "learners.stages.count=3", "limits.max_steps=15")
    assert digest(resumed(done, *BASE)) == digest(unsplit.summary)


class Decaying(torch.optim.Optimizer):
    """Counts its steps in the parameter groups."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "steps": 0})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            used = [p for p in group["params"] if p.grad is not None]
            group["steps"] += any(p.grad.any() for p in used)
            for p in used:
                p -= group["lr"] / max(1, group["steps"]) * p.grad


@pytest.mark.slow
def test_stages_resume_with_the_state_in_parameter_groups(tmp_path):
    optimizer = f"learners.optimizer={{use: '{__name__}:Decaying', lr: 0.1}}"
    whole = run_in(tmp_path, *BASE, optimizer, inline=True, name="whole")
    done = run_in(tmp_path, *STAGED, optimizer, "limits.max_steps=7", inline=True)
    assert digest(resumed(done, *STAGED, optimizer)) == digest(whole.summary)


@pytest.mark.slow
def test_training_returns_to_the_checkpoint_if_a_stages_state_is_lost(tmp_path):
    def lose_machine(run):
        if run.training.steps == 10 and not run.restarts.count:
            run.training.reducers.copies[1] = [(_Raised(PayloadLost("gone")), {})]
            run.executor.kill(run.training.reducers.learners.members["learner-1"].node)

    done = run_in(tmp_path, *STAGED, "learners.count=1", inline=True, on_turn=lose_machine)
    assert digest(done.summary)
    assert [(e["step"], e["was"]) for e in done.events("learner/rewound")] == [(0, 10)]
    state = resume.find(done.folder).state
    assert state["optimizer/first.weight/step"] == state["optimizer/last.weight/step"] == 24
    assert done.summary["steps_lost"] == 10


@pytest.mark.slow
def test_check_prints_the_split_of_the_example():
    built = plan(billow.load_config(EXAMPLES_FOLDER / "khi-pipeline.yaml"))
    assert "Split at up" in dry_run(built)


class Spoilt(Shard):
    """Serves Inf in one micro-batch of step 4, and in both of step 8. NaN would be masked."""

    def batch(self, *arguments, **options):
        manifest, batch = super().batch(*arguments, **options)
        if (batch.step, batch.part) in [(4, 1), (8, 0), (8, 1)]:
            batch = replace(batch, arrays={n: a + np.inf for n, a in batch.arrays.items()})
        return manifest, batch


@pytest.mark.slow
def test_non_finite_micro_batches_are_left_out_as_in_an_unsplit_run(tmp_path):
    spoil = f"replay.use={__name__}:Spoilt"
    whole = run_in(tmp_path, *BASE, spoil, inline=True, name="whole")
    done = run_in(tmp_path, *STAGED, spoil, inline=True)
    assert digest(done.summary) == digest(whole.summary)
    assert done.summary["updates_skipped"] == 1


@pytest.mark.parametrize(
    ("overrides", "why"),
    [
        (["reducer.rule=median"], "combined with a reducer.rule"),
        (["learners.count=3", "reducer.redundancy=3"], "combined with reducer.redundancy"),
        (["reducer.count=2"], "combined with reducer.count"),
        (["replay.micro_batches=1"], "needs at least one"),
        (["learners.stages.schedule=hybrid"], "needs 'sync_after'"),
        (["learners.stages.split_at=[first, last]"], "gives 3 stages"),
        (["learners.stages.split_at=[lsat]"], "no layer 'lsat'.*last"),
        (["learners.stages.schedule=stale", "learners.optimizer.clip_norm=1"], "whole gradient"),
        ([model("odd, how: lazy")], "layer '1' cannot be split.*lazy"),
        ([model("odd, how: branch")], r"layer '1' \(Odd\) cannot be split"),
    ],
)
def test_check_refuses_what_stages_cannot_honour(tmp_path, overrides, why):
    with pytest.raises(ConfigError, match=why):
        dry_run(plan(small_config(tmp_path, *STAGED, *overrides)))


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_on_ray_sync_equals_unsplit_training_across_a_kill_and_a_resume(tmp_path, unsplit):
    kill = "faults=[{at_step: 5, actor: learner-3}]"
    done = run_in(tmp_path, *STAGED, kill, "limits.max_steps=12", inline=False)
    assert done.summary["training_steps"] == 12, done.explain()
    rerouted = [["learner-0", "learner-1"], ["learner-2", "learner-1"]]
    assert rerouted in [event["pipelines"] for event in done.events("stages/routes")]
    assert {e["learner"] for e in done.events("stages/block") if e["deferred"]} == {"learner-1"}
    alone = "learners.count=1", "replay.micro_batches=2", "faults=[{at_step: 16, actor: learner-0}]"
    summary = resumed(done, *STAGED, *alone, inline=False)
    assert digest(summary) == digest(unsplit.summary)
    assert summary["restarts"] == 2
