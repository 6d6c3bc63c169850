"""A learner that is wrong but alive changes no weight, and the data is not taken for one."""

import math
import os
from contextlib import suppress

import numpy as np
import pytest
import torch

import billow
from learners.learner import TorchLearner
from learners.replica.losses import Losses
from tests.support.blocks import use_long_blocks
from tests.support.runs import use_single_steps
from workflow.averaging import exchange
from workflow.data.arrays.digests import digest_of_weights
from workflow.errors import RunFailed
from workflow.state.checkpoint import list_checkpoints, read_checkpoint
from workflow.state.journal import read_journal
from workflow.training.planners import soundness
from workflow.training.planners.handshake import Connector

OFTEN = "learners.checkpoint_every=3", "learners.keep_checkpoints=9"


@pytest.fixture(scope="module")
def clean(wave_config, tmp_path_factory):
    return billow.run(
        wave_config, *OFTEN, out=tmp_path_factory.mktemp("clean") / "run", inline=True
    )


@pytest.fixture
def run(wave_config, tmp_path):
    return lambda *settings: billow.run(wave_config, *settings, out=tmp_path / "run", inline=True)


def events(result, name):
    return [event for event in read_journal(result.folder) if event["event"] == name]


def saved_digests(folder):
    return {
        path.name: digest_of_weights(read_checkpoint(path)[0]) for path in list_checkpoints(folder)
    }


def corrupt(learner, terms, flat):
    learner.parameters()[-1].data += 3


def transpose(learner, terms, flat):
    """Swap two weights, which leaves their checksum as it is."""
    weight = learner.parameters()[0]
    weight.data = weight.data.flip(-1)


def enlarge(learner, terms, flat):
    flat.mul_(1e4)


def overflow(learner, terms, flat):
    flat.mul_(2.0**96)


def spoil(learner, terms, flat):
    terms["total"] = math.nan
    flat.fill_(math.nan)


def spoil_loss(learner, terms, flat):
    terms["total"] = math.nan


def inject(monkeypatch, fault, where):
    """Apply a fault after each gradient for which `where(learner, batch)` holds."""
    sound = TorchLearner._backward

    def faulty(learner, batch, out):
        terms, flat = sound(learner, batch, out)
        if where(learner, batch):
            terms = dict(terms)
            fault(learner, terms, flat)
            terms = Losses([*terms], torch.tensor([*terms.values()], dtype=torch.float64))
        return terms, flat

    monkeypatch.setattr(TorchLearner, "_backward", faulty)


def on_learner_0(*, lasting):
    struck = []

    def where(learner, batch):
        due = learner.name == "learner-0" and (lasting if struck else batch.step == 4)
        struck.extend([True] * due)
        return due

    return where


@pytest.mark.medium
@pytest.mark.parametrize("lasting", [False, True], ids=["once", "lasting"])
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("fault", [corrupt, enlarge, overflow, spoil, spoil_loss])
def test_a_quiet_fault_names_its_learner_and_changes_no_checkpoint(
    run, clean, monkeypatch, fault, count, lasting
):
    use_long_blocks(monkeypatch)
    inject(monkeypatch, fault, on_learner_0(lasting=lasting))
    result = run(f"learners.count={count}", *OFTEN)
    assert [*result.summary["suspects"]] == ["learner-0"]
    assert saved_digests(result.folder) == saved_digests(clean.folder)
    assert result.summary["ledger"]["drawn"] == clean.summary["ledger"]["drawn"]
    losses = [[e["value"] for e in events(one, "learner/loss")] for one in (result, clean)]
    assert losses[0] == losses[1]


@pytest.mark.medium
@pytest.mark.parametrize("fault", [enlarge, spoil])
@pytest.mark.parametrize("settings", [("replay.micro_batches=1",), ()], ids=["alone", "large"])
def test_a_gradient_is_checked_without_peers_and_in_the_direct_all_reduce(
    run, wave_config, tmp_path, monkeypatch, fault, settings
):
    monkeypatch.setattr(exchange, "GATHERED_VALUES", 0)
    expected = billow.run(wave_config, *settings, out=tmp_path / "clean", inline=True).summary
    inject(monkeypatch, fault, on_learner_0(lasting=False))
    summary = run(*settings).summary
    assert [*summary["suspects"]] == ["learner-0"]
    assert summary["weights_digest"] == expected["weights_digest"]


def test_a_change_that_the_checksum_misses_reaches_no_checkpoint(run, monkeypatch):
    inject(monkeypatch, transpose, on_learner_0(lasting=False))
    summary = run("learners.count=3").summary
    assert ([*summary["suspects"]], summary["weights_agree"]) == (["learner-0"], True)


@pytest.mark.medium
@pytest.mark.parametrize("fault", [enlarge, spoil])
def test_a_fault_that_follows_the_data_blames_nobody(
    run, wave_config, tmp_path, monkeypatch, fault
):
    inject(monkeypatch, fault, lambda _, batch: (batch.step, batch.part) == (4, 1))
    result = run("learners.count=3")
    alone = billow.run(wave_config, "learners.count=1", out=tmp_path / "alone", inline=True).summary
    assert (result.summary["suspects"], result.summary["restarts"]) == ({}, 0)
    assert [(e["step"], e["part"]) for e in events(result, "reduce/rechecked")] == [(4, 1)]
    assert result.summary["weights_digest"] == alone["weights_digest"]


@pytest.mark.medium
def test_frequent_bad_data_is_not_checked_each_time_but_hides_no_other_fault(run, monkeypatch):
    monkeypatch.setattr(soundness, "FALSE_ALARMS", 3)
    inject(monkeypatch, spoil, lambda _, batch: batch.part == 1)
    inject(monkeypatch, enlarge, on_learner_0(lasting=False))
    result = run("learners.count=3")
    assert len(events(result, "reduce/rechecked")) == 3
    assert [*result.summary["suspects"]] == ["learner-0"]


@pytest.mark.medium
def test_learners_that_never_agree_end_the_run_with_the_last_agreed_weights(
    run, clean, tmp_path, monkeypatch
):
    def drift(learner, terms, flat):
        learner.parameters()[-1].data += 1 + int(learner.name[-1])

    inject(monkeypatch, drift, lambda _, batch: batch.step >= 4)
    with pytest.raises(RunFailed, match="diverged at step 3 and no majority agrees"):
        run(*OFTEN)
    assert saved_digests(tmp_path / "run").items() <= saved_digests(clean.folder).items()
    assert "step-000003" in saved_digests(tmp_path / "run")


@pytest.mark.medium
def test_weights_that_change_just_before_a_checkpoint_are_not_saved(run, clean, monkeypatch):
    state, struck = TorchLearner.view_state, []

    def faulty(learner, *shares):
        if learner.last_step == 5 and not struck:
            struck.append(corrupt(learner, None, None))
        return state(learner, *shares)

    monkeypatch.setattr(TorchLearner, "view_state", faulty)
    result = run(*OFTEN)
    assert "weights of learner-0 differ" in events(result, "checkpoint/refused")[0]["why"]
    assert saved_digests(result.folder).items() <= saved_digests(clean.folder).items()
    assert result.summary["weights_digest"] == clean.summary["weights_digest"]


@pytest.mark.medium
def test_an_overflow_in_the_optimizer_costs_no_checkpoint_and_no_resume(
    run, wave_config, tmp_path, monkeypatch
):
    def overflow_bias(learner, terms, flat):
        flat[3] *= 2.0**96

    inject(monkeypatch, overflow_bias, lambda _, batch: (batch.step, batch.part) == (2, 0))
    whole = billow.run(wave_config, out=tmp_path / "whole", inline=True).summary
    first = run("limits.max_steps=6")
    state = read_checkpoint(list_checkpoints(first.folder)[0])[0]
    assert np.isinf(state["optimizer/bias/exp_avg_sq"]).all()
    assert "'bias/exp_avg_sq' is not finite" in str(first.summary["warnings"])
    resumed = billow.resume(first.folder, "limits.max_steps=12", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]


@pytest.mark.medium
@pytest.mark.parametrize("deterministic", [False, True])
def test_a_lost_gpu_costs_its_share_and_no_sample(
    run, wave_config, tmp_path, monkeypatch, deterministic
):
    longer = "learners.count=5", "limits.max_steps=null", "replay.batches_per_sample=10"
    whole = billow.run(wave_config, *longer, out=tmp_path / "whole", inline=True).summary
    use_single_steps(monkeypatch)  # so that few steps are drawn before the loss
    monkeypatch.setattr(
        Connector, "on_gpus", property(lambda _: True, lambda *_: None), raising=False
    )
    inject(monkeypatch, spoil, on_learner_0(lasting=True))
    result = run(*longer, f"learners.deterministic={deterministic}")
    summary = result.summary
    assert (summary["learners_alive"], summary["ledger_closed"]) == (4, True)
    if deterministic:
        assert summary["weights_digest"] == whole["weights_digest"]
        return
    late = [e for e in events(result, "learner/loss") if e["step"] >= 12]
    assert len({(e["step"], e["learner"]) for e in late}) == len(late)  # one pass for each step
    by_shard = np.bincount([e["part"] for e in late])
    assert (len(by_shard), np.ptp(by_shard) <= 1) == (5, True)
    assert 0 <= whole["ledger"]["drawn"] - summary["ledger"]["drawn"] < 5 * 2  # less than a step
    assert summary["ledger"]["untrained"] <= whole["ledger"]["untrained"]


class Staged(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Conv1d(1, 4, 1), torch.nn.Tanh(), torch.nn.Conv1d(4, 1, 1))


class Flaky(torch.optim.SGD):
    """Has a fault in the first stage that takes a fourth step."""

    faults = []  # noqa: RUF012

    def step(self):
        super().step()
        self.taken = getattr(self, "taken", 0) + 1
        if self.taken == 4 and self.faults:
            self.faults.pop()(self)


def raise_once(optimizer):
    raise RuntimeError("in one stage")


def corrupt_once(optimizer):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.data += 1


@pytest.mark.medium
@pytest.mark.parametrize("fault", [raise_once, corrupt_once])
def test_a_stage_with_a_passing_fault_repeats_its_block(
    run, wave_config, tmp_path, monkeypatch, fault
):
    settings = (
        f"learners.model.network.use={__name__}:Staged",
        f"learners.optimizer.use={__name__}:Flaky",
        "learners.stages={count: 2}",
        "limits.max_steps=6",
    )
    expected = billow.run(wave_config, *settings, out=tmp_path / "clean", inline=True).summary
    monkeypatch.setattr(Flaky, "faults", [fault])
    summary = run(*settings).summary
    assert summary["restarts"]
    assert summary["weights_digest"] == expected["weights_digest"]


class Corruptible(torch.nn.Conv1d):
    """A weight changes in the middle of a block, in the first process to claim the mark."""

    def __init__(self, mark):
        super().__init__(1, 1, 3, padding=1)
        self.mark, self.passes = mark, 0

    def forward(self, x):
        self.passes += self.training
        if self.passes == 25 and self.training:
            with suppress(FileExistsError), open(self.mark, "x") as file:
                file.write(str(os.getpid()))
                self.bias.data += 0.01
        return super().forward(x)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3])
def test_the_collective_mean_undoes_a_block_with_corrupt_weights(wave_config, tmp_path, count):
    mark = tmp_path / "mark"
    settings = (
        f"learners.model.network={{use: '{__name__}:Corruptible', mark: {mark}}}",
        "cluster.scheme=gloo_collective",
        f"learners.count={count}",
        f"replay.micro_batches={count}",
        "replay.batches_per_sample=0.5",
        "limits={max_steps: 120, steps_after_end: 120}",
    )
    result, clean = (billow.run(wave_config, *settings, out=tmp_path / name) for name in "ab")
    names = {event["pid"]: event["learner"] for event in events(result, "learner/join")}
    assert [*result.summary["suspects"]] == [names[int(mark.read_text())]]
    assert result.summary["steps_lost"] > clean.summary["steps_lost"] == 0
    assert result.summary["weights_digest"] == clean.summary["weights_digest"]


@pytest.mark.medium
@pytest.mark.parametrize("count", [2, 3])
def test_a_corrupt_average_is_found_and_not_saved(run, wave_config, tmp_path, monkeypatch, count):
    settings = f"learners.count={count}", "learners.ema=0.9"
    clean = billow.run(wave_config, *settings, out=tmp_path / "clean", inline=True)
    inject(
        monkeypatch, lambda one, *_: one._average.tensors()[0].add_(1), on_learner_0(lasting=False)
    )
    result = run(*settings)
    assert [*result.summary["suspects"]] == ["learner-0"]
    np.testing.assert_equal(
        *(read_checkpoint(list_checkpoints(r.folder)[0])[0] for r in (result, clean))
    )


class Counter(torch.nn.Conv1d):
    def __init__(self):
        super().__init__(1, 1, 1)
        self.register_buffer("cells", torch.zeros(()))

    def forward(self, x):
        self.cells += 1e6
        return super().forward(x)


@pytest.mark.medium
@pytest.mark.parametrize("setting", ["seed=1", "reducer.averaging=Ring", "reducer.rule=median"])
def test_buffers_do_not_hide_a_large_gradient(run, monkeypatch, setting):
    inject(monkeypatch, lambda _, terms, flat: flat[:2].mul_(1e4), on_learner_0(lasting=False))
    result = run(f"learners.model.network.use={__name__}:Counter", "learners.count=5", setting)
    assert [event["learner"] for event in events(result, "learner/faulty")] == ["learner-0"]
