"""One bad learner is named and left behind, and the run ends with the right weights."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest

import billow
from learners.learner import TorchLearner
from learners.peers.in_process import InProcessTransport
from learners.peers.transport import ExchangeFailed
from learners.peers.worker import Worker
from tests.support import gpu
from tests.support.runs import use_single_steps
from workflow.state.journal import read_journal
from workflow.votes.manifest import audit
from workflow.votes.placements import Redrawn

FIVE = "learners.count=5"
MEDIAN, VOTES = "reducer.rule=median", "reducer.redundancy=3"


def events(folder, name):
    return [event for event in read_journal(folder) if event["event"] == name]


def break_learner_3(monkeypatch, method):
    sound = getattr(TorchLearner, method)

    def faulty(self, *arguments):
        if self.name == "learner-3" and self.last_step >= 3:
            raise RuntimeError("bad memory")
        return sound(self, *arguments)

    monkeypatch.setattr(TorchLearner, method, faulty)


def break_links(monkeypatch, damage):
    """Pass each message through `damage(sender, receiver, tensors)`."""
    start = InProcessTransport.start

    def faulty(link, send, receive):
        members = link.group.members
        own = members[link.group.rank]
        return start(link, {p: damage(own, members[p], t) for p, t in send.items()}, receive)

    monkeypatch.setattr(InProcessTransport, "start", faulty)


def no_route(sender, receiver, tensors):
    if sender == 3:
        raise ExchangeFailed("no route")
    return tensors


def garbled(sender, receiver, tensors):
    return [tensors[0] + receiver + 1, *tensors[1:]] if sender == 3 and tensors else tensors


@pytest.mark.medium
@pytest.mark.parametrize("rule", [(), (MEDIAN,), (VOTES,)], ids=["mean", "median", "votes"])
@pytest.mark.parametrize("fault", ["_backward", "step", no_route, garbled])
def test_a_fault_that_returns_excludes_only_its_learner(
    wave_config, undisturbed, tmp_path, monkeypatch, rule, fault
):
    (break_learner_3 if isinstance(fault, str) else break_links)(monkeypatch, fault)
    summary = billow.run(wave_config, FIVE, *rule, out=tmp_path / "run", inline=True).summary
    assert (summary["training_steps"], summary["updates_skipped"]) == (12, 0)
    assert set(summary["suspects"]) == {"learner-3"}
    assert [e["learner"] for e in events(tmp_path / "run", "learner/excluded")] == ["learner-3"]
    if MEDIAN not in rule:
        assert summary["weights_digest"] == undisturbed["weights_digest"]


@pytest.mark.medium
def test_one_broken_link_blames_nobody(wave_config, undisturbed, tmp_path, monkeypatch):
    def between_1_and_2(sender, receiver, tensors):
        return no_route(3 if {sender, receiver} == {1, 2} else 0, receiver, tensors)

    break_links(monkeypatch, between_1_and_2)
    summary = billow.run(wave_config, FIVE, out=tmp_path / "run", inline=True).summary
    (aside,) = events(tmp_path / "run", "learner/aside")
    assert aside["learner"] in ("learner-1", "learner-2")
    assert (summary["suspects"], summary["restarts"]) == ({}, 0)
    assert summary["weights_digest"] == undisturbed["weights_digest"]


@pytest.mark.medium
def test_a_rule_that_needs_all_learners_tolerates_one_fault_less(
    wave_config, tmp_path, monkeypatch
):
    break_learner_3(monkeypatch, "_backward")
    rule = "reducer.rule={use: 'learners.reducers:TrimmedMean', trim: 2}"
    summary = billow.run(wave_config, FIVE, rule, out=tmp_path / "run", inline=True).summary
    assert (summary["training_steps"], summary["learners_alive"]) == (12, 4)
    assert summary["updates_skipped"] == 0


@pytest.mark.medium
def test_an_equivocator_is_excluded_after_more_disputes_than_faults(wave_config, tmp_path):
    attack = "{use: 'learners.attacks:Equivocate', attack: {use: 'learners.attacks:SignFlip'}}"
    settings = FIVE, VOTES, f"learners.attacks={{3: {attack}}}"
    summary = billow.run(wave_config, *settings, out=tmp_path / "run", inline=True).summary
    assert set(summary["suspects"]) == {"learner-3"}
    assert summary["suspects"]["learner-3"].count("learner-") == 3  # two faults are tolerated


@pytest.mark.medium
def test_a_learner_cannot_tell_whether_it_is_audited(wave_config, tmp_path, monkeypatch):
    train, seen = Worker.train, []

    def spy(self, block, *arguments):
        if self.name == "learner-0" and self._running is None:
            seen[-1] += [one for inputs in block.steps.values() for one in inputs]
        return train(self, block, *arguments)

    monkeypatch.setattr(Worker, "train", spy)
    half = "reducer.redundancy={use: 'workflow.votes.redundancy:Adaptive', audits: 0.5}"
    copies = []
    for name in ("first", "second"):
        seen.append([])
        billow.run(wave_config, FIVE, half, "seed=1", out=tmp_path / name, inline=True)
        deals = events(tmp_path / name, "vote/deal")
        assert all(audit(deal, seed=1, placement=Redrawn()) for deal in deals)
        copies.append([deal["copies"] for deal in deals])
    assert copies[0] != copies[1]  # equal with probability 2 ** -60
    own = [[one for one in run if 0 in one.ranks] for run in seen]
    assert own[0] == own[1] != []
    assert [one.ranks for one in seen[0]] == [one.ranks for one in seen[1]]


@pytest.mark.slow
def test_a_learner_that_sets_the_pace_is_named(wave_config, tmp_path, monkeypatch):
    backward = TorchLearner._backward

    def slow(self, *arguments):
        time.sleep(0.5 * (self.name == "learner-3"))
        return backward(self, *arguments)

    monkeypatch.setattr(TorchLearner, "_backward", slow)
    use_single_steps(monkeypatch)  # it takes ten blocks
    summary = billow.run(wave_config, FIVE, out=tmp_path / "run", inline=True).summary
    assert [*summary["suspects"]] == ["learner-3"]
    assert "sets the pace" in summary["suspects"]["learner-3"]
    assert summary["restarts"] == 0


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_on_ray_a_gpu_error_costs_one_restart_and_no_bit(wave_config, undisturbed, tmp_path):
    mark = f"learners.model.network.mark={tmp_path / 'mark'}"
    summary = billow.run(wave_config, "learners.count=2", mark, out=tmp_path / "run").summary
    assert (summary["restarts"], len(summary["suspects"])) == (1, 1)
    assert summary["weights_digest"] == undisturbed["weights_digest"]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_replacement_is_kept_off_a_bad_gpu(wave_config, tmp_path):
    """Ray counts four GPUs, and the learners compute on a stand-in."""
    (tmp_path / "run.yaml").write_text(json.dumps(wave_config))
    environment = gpu.with_stand_in(os.environ) | gpu.nvml(tmp_path)
    longer = "limits.max_steps=null", "limits.steps_after_end=1000000", "learners.count=4"
    folder = tmp_path / "run"
    bad = "learners.model.network.gpu='1'"
    command = [sys.executable, "-m", "billow", "run", "run.yaml", "--plain", "--out", "run"]
    with subprocess.Popen([*command, *longer, bad], env=environment, cwd=tmp_path) as run:

        def wait_for(name, count=1):
            while not (folder / "journal").exists() or len(events(folder, name)) < count:
                assert run.poll() is None
                time.sleep(0.5)
            return events(folder, name)

        try:
            (excluded,) = wait_for("learner/excluded")
            joined = wait_for("learner/join", 4)
            # A kill while the next group forms would leave another learner stuck in NCCL's start.
            wait_for("reduce/update", len(events(folder, "reduce/update")) + 20)
            honest = next(e for e in joined if e["learner"] != excluded["learner"])
            os.kill(honest["pid"], signal.SIGKILL)  # which leaves its GPU and the bad one free
            wait_for("learner/join", len(joined) + 1)
            wait_for("reduce/update", len(events(folder, "reduce/update")) + 130)
        finally:
            run.terminate()
    assert (excluded["hardware"][:5], excluded["replaced"]) == ("GPU 1", False)
    assert [*billow.load_run(folder).summary["suspects"]] == [excluded["learner"]]
    devices = events(folder, "reduce/group")[-1]["devices"]
    assert sorted(device[:5] for device in devices) == ["GPU 0", "GPU 2", "GPU 3"]
