"""Many readers take outputs without assignments, and every box still has its outcome."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from tests.simulation.cluster import SimulatedCluster
from tests.simulation.schedules import Fault, Schedule, clean_run, execute
from workflow.ingest.scheduling import leases
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.ingest.scheduling.in_flight import InFlight

READERS, BOXES, OUTPUTS = 6, 12, 30
SAMPLES = 26 * BOXES  # four outputs are held out
WORK = (
    f"source.producer.last={OUTPUTS - 1}",
    f"source.producer.count={BOXES}",
    "replay.micro_batches=3",
    "replay.batches_per_sample=0.25",
    "transforms.normaliser={use: 'transforms.normalise:RunningNormaliser'}",
)
SETTINGS = ("learners.count=1", f"transforms.count={READERS}", "transforms.timeout_s=5")
CALM = Schedule(0, "mean", WORK, SETTINGS, (), 0.02, 2e-3, 2**10)


def run(schedule, folder):
    summary, events = execute(schedule, folder)
    assert summary["status"] == "ended", summary["reason"]
    assert summary["ledger_closed"], summary["ledger"]["open"]
    return summary, events


@pytest.fixture
def leased(monkeypatch):
    """Counts the iterations that were assigned afterwards, and the calls that brought them."""
    counts = Counter()
    assign, gather = IngestCoordinator._assign_leased, SimulatedCluster.gather

    def assigned(*arguments):
        counts["iterations"] += 1
        assign(*arguments)

    def gathered(*arguments, **options):
        counts["calls"] += 1
        return gather(*arguments, **options)

    monkeypatch.setattr(IngestCoordinator, "_assign_leased", assigned)
    monkeypatch.setattr(SimulatedCluster, "gather", gathered)
    return counts


@pytest.mark.medium
@pytest.mark.parametrize("assignment", ["SameHostFirst", "RoundRobin", "Broadcast"])
def test_leases_change_no_result(tmp_path, leased, assignment):
    settings = (*SETTINGS, f"transforms.assignment={assignment}")
    summary, _ = run(replace(CALM, settings=settings), tmp_path)
    assert leased["iterations"] > OUTPUTS / 2
    assert leased["calls"] < READERS * leased["iterations"] * 0.75
    inline = clean_run(WORK, SAMPLES)
    for key in ("weights_digest", "ledger", "loss_last"):
        assert summary[key] == inline[key], key


@pytest.mark.medium
def test_an_iteration_that_needs_more_lists_is_assigned_singly(tmp_path, monkeypatch):
    shared = leases.Leases.shared

    def too_few(policy, readers):
        lease = shared(policy, readers)
        return lease and replace(lease, lists=1, share=lease.share._replace(lists=1))

    monkeypatch.setattr(leases.Leases, "shared", too_few)
    settings = (*SETTINGS, "transforms.count=5")  # so that a reader's boxes go to several shards
    summary, _ = run(replace(CALM, settings=settings), tmp_path)
    assert summary["weights_digest"] == clean_run(WORK, SAMPLES)["weights_digest"]


@pytest.mark.medium
def test_large_outputs_get_no_lease(tmp_path, monkeypatch, leased):
    monkeypatch.setattr(InFlight, "result_bytes", READERS * leases.LEASE_BYTES)
    run(CALM, tmp_path)
    assert not leased


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
def test_a_failed_reader_costs_at_most_the_boxes_of_one_output(tmp_path, leased, seed):
    rng = random.Random(seed)
    name = f"transform-{rng.randrange(READERS)}"
    fault = Fault(rng.randrange(2, 10), rng.uniform(0, 0.1), name, [None, None, 60.0][seed % 3])
    summary, events = run(replace(CALM, seed=seed, faults=(fault,)), tmp_path)
    assert (summary["restarts"], summary["ledger"]["produced"]) == (1, BOXES * OUTPUTS)
    assert summary["ledger"]["lost"] <= BOXES
    assert {event["by"] for event in events if event["event"] == "frame/lost"} <= {name}
    assert leased["iterations"] > OUTPUTS / 3


@pytest.mark.medium
@pytest.mark.parametrize(("boxes", "most"), [(1, 4), (5, 5)])  # 4 is `transforms.prefetch`
def test_a_frozen_reader_loses_no_more_if_some_readers_have_no_box(tmp_path, boxes, most):
    work = (*WORK, f"source.producer.count={boxes}", "replay.batches_per_sample=2")
    settings = (*SETTINGS, "transforms.count=8")
    fault = Fault(6 * boxes, 0.0, "transform-0", 60.0)
    summary, _ = run(replace(CALM, work=work, settings=settings, faults=(fault,)), tmp_path)
    assert 0 < summary["ledger"]["lost"] <= most


@pytest.mark.medium
def test_readers_join_and_leave_without_a_loss(tmp_path, monkeypatch, leased):
    turn, changes = IngestCoordinator.turn, []

    def changing(ingest):
        turn(ingest)
        leasing = all(reader.lease for reader in ingest.readers.values())
        if leasing and ingest.iterations >= 5 + 8 * len(changes) and len(changes) < 2:
            changes.append(ingest.dismiss if changes else ingest.admit)
            changes[-1]("transform-2" if changes[1:] else "transform-9")

    monkeypatch.setattr(IngestCoordinator, "turn", changing)
    summary, events = run(replace(CALM, step_s=0.3), tmp_path)
    last_deal = [event["deal"] for event in events if event["event"] == "stream/iteration"][-1]
    assert ("transform-9" in last_deal, "transform-2" in last_deal) == (True, False)
    assert summary["weights_digest"] == clean_run(WORK, SAMPLES)["weights_digest"]
