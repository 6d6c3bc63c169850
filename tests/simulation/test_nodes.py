"""The driver's traffic depends on the number of nodes, and a run's results do not."""

import pickle
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from tests.simulation.cluster import SimulatedCluster
from tests.simulation.schedules import COLLECTIVE, Fault, Schedule, execute
from workflow.averaging import step_table
from workflow.averaging.blocks import StepReport
from workflow.data.recipes import BatchRecipe
from workflow.data.types import Batch
from workflow.state.step_log import read_step_log
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.replay.batches import Batches
from workflow.training.replay.shard_server import StepDraw
from workflow.training.replay.shard_work import BatchRefs


def schedule(shards, **changes):
    work = (
        "source.producer.last=11",
        f"source.producer.count={shards}",
        f"replay.micro_batches={shards}",
        "replay.batches_per_sample=2",
        "transforms.normaliser={use: 'transforms.normalise:RunningNormaliser'}",
    )
    settings = ("learners.count=4", "transforms.count=2", COLLECTIVE)
    return replace(Schedule(0, "mean", work, settings, (), 0.02, 1e-4, 2**10, nodes=2), **changes)


def run(schedule, folder):
    folder.mkdir()
    summary, events = execute(schedule, folder)
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True), summary["reason"]
    return summary, events


@pytest.mark.medium
def test_twice_the_shards_and_boxes_on_a_node_return_no_more_objects(tmp_path, monkeypatch):
    objects, call = Counter(), SimulatedCluster.call

    def counted(cluster, node, method, *arguments, payloads=0, **options):
        if method in ("transform", "serve"):
            objects[node.name] = max(objects[node.name], payloads)
        return call(cluster, node, method, *arguments, payloads=payloads, **options)

    monkeypatch.setattr(SimulatedCluster, "call", counted)
    for shards in (4, 8):
        objects.clear()
        run(schedule(shards), tmp_path / str(shards))
        assert objects == dict.fromkeys(["transform-0", "transform-1", "shard-0", "shard-1"], 1)


def test_the_driver_reads_no_manifest_between_checkpoints(tmp_path, monkeypatch):
    monkeypatch.setattr(StepDraw, "manifests", lambda draw: pytest.fail("it read the manifests"))
    summary, _ = run(schedule(4), tmp_path / "run")
    assert summary["ledger"]["drawn"] == summary["training_steps"] * 4 * 2


@pytest.mark.medium
@pytest.mark.parametrize("learners", [4, 3])
def test_one_reference_stands_for_consecutive_micro_batches(tmp_path, monkeypatch, learners):
    sent, call = Counter(), SimulatedCluster.call

    def counted(cluster, node, method, *arguments, **options):
        if method == "train" and node.name == "learner-2":
            sent.update(references=len(arguments[1].items))
        return call(cluster, node, method, *arguments, **options)

    monkeypatch.setattr(SimulatedCluster, "call", counted)
    planned = schedule(4, settings=(f"learners.count={learners}",))
    summary, _ = run(planned, tmp_path / "ranges")
    if learners == 4:  # otherwise one learner has two micro-batches in each step
        assert sent["references"] < 0.75 * summary["training_steps"]
    monkeypatch.setattr(BatchRefs, "continues", lambda *steps: False)
    singly, _ = run(planned, tmp_path / "singly")
    assert summary["weights_digest"] == singly["weights_digest"]


def test_a_table_returns_the_reports_and_has_details_only_where_a_row_lacks_room():
    plain = StepReport(losses={"a": ({"total": 2.0, "mse": 1.0}, 0.1)}, totals=[2.0, 3.0])
    full = replace(plain, lr=0.0, metrics={"norm": 4.0}, checksum=2.0**52 + 1)
    reports = [plain, full, replace(full, metrics={"norm": np.nan}), replace(full, skipped="why")]
    table = step_table.tabulate(reports)
    assert ([*table], [*table.details]) == (reports, [2, 3])


ALL_DIE = tuple(Fault(5, 0.0, f"learner-{i}", None) for i in range(4))


@pytest.mark.medium
@pytest.mark.parametrize(
    "faults", [(), (Fault(5, 0.0, "shard-2", None),), ALL_DIE], ids=["none", "server", "learners"]
)
def test_summaries_give_the_ledger_and_the_weights_of_full_manifests(tmp_path, monkeypatch, faults):
    exact = ("learners.count=4", "transforms.count=2")  # a fault changes a collective's rounding
    summarised, _ = run(schedule(4, faults=faults, settings=exact), tmp_path / "summarised")
    assert summarised["restarts"] == len(faults)
    periods = iter(range(10**9))
    monkeypatch.setattr(BatchScheduler, "_period", lambda feed: next(periods))
    full, _ = run(schedule(4, nodes=0, settings=exact), tmp_path / "full")
    assert summarised["ledger"] == full["ledger"]
    assert summarised["weights_digest"] == full["weights_digest"]


@pytest.mark.medium
def test_a_large_group_journals_the_same_losses_in_columns(tmp_path, monkeypatch):
    faults = (Fault(9, 0.0, "learner-1", None),)
    singly, events = run(schedule(4, faults=faults), tmp_path / "singly")
    losses = [e for e in events if e["event"] == "learner/loss"]
    expected = {(e["step"], e["part"]): e["value"] for e in losses}

    monkeypatch.setattr(step_table, "MANY_RANKS", 3)
    tabled, events = run(schedule(4, faults=faults), tmp_path / "tabled")
    assert (tabled["weights_digest"], tabled["ledger"]) == (
        singly["weights_digest"],
        singly["ledger"],
    )
    found, means = {}, {}
    for event in events:
        if event["event"] == "learner/losses":
            keys = [(event["step"], part) for part in event["parts"]]
            found |= zip(keys, event["terms"]["total"], strict=True)
        elif event["event"] == "learner/loss" and event["learner"] == "mean":
            means[event["step"]] = event["value"]
        elif event["event"] == "learner/loss":  # while the learner was missing
            found[event["step"], event["part"]] = event["value"]
    assert found == expected
    assert len(means) >= 5
    for step, mean in means.items():
        assert mean == pytest.approx(np.mean([expected[step, part] for part in range(4)]))
    logs = [read_step_log(tmp_path / name / "run") for name in ("singly", "tabled")]
    assert logs[0].parts == logs[1].parts


def test_a_learner_decodes_only_its_own_micro_batches_and_copies_no_large_one():
    batches = Batches()
    for part in range(2):
        arrays = {"x": np.full(2**12, part)}
        batches.add(
            7, part, Batch(step=7, part=part, arrays=arrays, sample_keys=(), from_now=0, seed=0)
        )
    buffers = []
    received = pickle.loads(
        pickle.dumps(batches, 5, buffer_callback=buffers.append), buffers=buffers
    )
    assert np.shares_memory(received[7, 1].arrays["x"], batches[7, 1].arrays["x"])
    assert [isinstance(own, dict) for own in received._by_shard.values()] == [False, True]


@pytest.mark.medium
def test_learners_normalise_to_the_weights_of_finished_batches(tmp_path, monkeypatch):
    served, add = set(), Batches.add
    monkeypatch.setattr(Batches, "add", lambda *a: served.add(type(a[-1])) or add(*a))
    raw, _ = run(schedule(4), tmp_path / "raw")
    assert served == {BatchRecipe}
    monkeypatch.setattr(Batches, "add", lambda *a: add(*a[:-1], a[-1].gather()))
    finished, _ = run(schedule(4), tmp_path / "finished")
    assert raw["weights_digest"] == finished["weights_digest"]
