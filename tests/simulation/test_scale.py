"""Learners do not wait for the driver, and the driver's calls do not grow with the steps."""

from dataclasses import replace

import numpy as np
import pytest

from learners.peers.worker import Worker
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.schedules import COLLECTIVE, Schedule, execute

STEPS = 88
WORK = (
    "source.producer.last=30",
    "replay.micro_batches=3",
    "replay.batches_per_sample=4",
    f"limits.max_steps={STEPS}",
    "validation.evaluate_every=20",
    "validation.every=4",
)
CALM = Schedule(0, "mean", WORK, ("learners.count=3", COLLECTIVE), (), 0.02, 1e-4, 2**10)


@pytest.fixture
def calls(monkeypatch):
    """Records the actor and the method of each call."""
    made, call = [], SimulatedCluster.call

    def recorded(cluster, node, method, *arguments, **options):
        made.append((node.name, method))
        return call(cluster, node, method, *arguments, **options)

    monkeypatch.setattr(SimulatedCluster, "call", recorded)
    return made


def run(schedule, folder):
    folder.mkdir(exist_ok=True)
    return execute(schedule, folder)


def block_lengths(events):
    return [event["value"] for event in events if event["event"] == "reduce/block"]


@pytest.mark.medium
def test_the_next_block_arrives_before_the_running_one_ends(tmp_path, monkeypatch):
    queued, train = {}, Worker.train

    def recorded(worker, block, *arguments):
        queued[min(block.steps)] = block.queued
        return train(worker, block, *arguments)

    monkeypatch.setattr(Worker, "train", recorded)
    summary, events = run(CALM, tmp_path)
    assert summary["training_steps"] == STEPS
    assert all(was for first, was in queued.items() if first >= 20), queued
    validated = [e["step"] for e in events if e["event"] == "learner/heldout_loss"]
    assert validated[:4] == [20, 40, 60, 80]


@pytest.mark.medium
def test_a_validation_behind_its_block_does_not_excuse_a_frozen_learner(tmp_path, monkeypatch):
    frozen, call = [], SimulatedCluster.call

    def freeze_before_validating(cluster, node, method, *arguments, **options):
        if (node.name, method) == ("learner-1", "evaluate_windows") and not frozen:
            frozen.append(cluster.now)
            cluster.freeze(node.name, 100.0)
        return call(cluster, node, method, *arguments, **options)

    killed, kill = [], SimulatedCluster.kill
    monkeypatch.setattr(SimulatedCluster, "call", freeze_before_validating)
    monkeypatch.setattr(SimulatedCluster, "kill", lambda c, n: (killed.append(c.now), kill(c, n)))
    summary, _ = run(CALM, tmp_path)
    assert summary["training_steps"] == STEPS
    assert killed[0] - frozen[0] < 20  # of virtual time; the two timeouts add up to 10 s


@pytest.mark.medium
def test_insertions_and_draws_share_calls(tmp_path, calls):
    _, events = run(replace(CALM, step_s=0.01), tmp_path)
    inserted = sum(event["event"] == "sample/insert" for event in events)
    assert calls.count(("shard-0", "serve")) < inserted  # although draws lie between insertions


@pytest.mark.medium
def test_the_look_ahead_is_a_share_of_the_real_store(tmp_path, monkeypatch):
    large = replace(CALM, batch_bytes=2**25)
    assert max(block_lengths(run(large, tmp_path / "small")[1])) == 1
    monkeypatch.setattr(SimulatedCluster, "object_store_bytes", 2**38)
    assert max(block_lengths(run(large, tmp_path / "large")[1])) >= 5


@pytest.mark.medium
def test_learners_share_the_validation_without_changing_its_result(tmp_path, calls):
    work = (*WORK, "source.producer.last=12", "limits.steps_after_end=100", "limits.max_steps=85")
    losses = []
    for count in (1, 3):
        calls.clear()
        schedule = replace(CALM, work=work, settings=(f"learners.count={count}",))
        _, events = run(schedule, tmp_path / str(count))
        losses.append([e["terms"] for e in events if e["event"] == "forgetting/loss"][2:4])
        assert len({name for name, method in calls if method == "evaluate_windows"}) == count
    assert len(losses[0][0]) == 3  # windows
    np.testing.assert_equal(*losses)
