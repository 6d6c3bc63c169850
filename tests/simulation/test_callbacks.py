"""A learner that freezes while training waits for its callbacks is replaced."""

import pytest

from tests.simulation.cluster import SimulatedCluster
from tests.simulation.schedules import Schedule, clean_run, execute

WORK = ("replay.micro_batches=2", "replay.batches_per_sample=2", "limits.steps_after_end=20")


def nothing(model, samples, step):
    return {}


@pytest.mark.medium
@pytest.mark.parametrize("learners", [1, 3])
@pytest.mark.parametrize("frozen_call", [1, 2])
def test_a_frozen_callback_costs_one_learner(tmp_path, monkeypatch, learners, frozen_call):
    clean = clean_run(WORK)
    call = SimulatedCluster.call
    called = []

    def freezing(cluster, node, method, *arguments, **options):
        if method == "run_callbacks":
            called.append(node.name)
            if len(called) == frozen_call:
                cluster.freeze(node.name, 1e6)
        return call(cluster, node, method, *arguments, **options)

    monkeypatch.setattr(SimulatedCluster, "call", freezing)
    settings = (f"learners.count={learners}", f"callbacks=[{{use: '{__name__}:nothing'}}]")
    schedule = Schedule(frozen_call, "mean", WORK, settings, (), 0.02, 1e-4, 2**10)
    summary, events = execute(schedule, tmp_path)
    (lost,) = (event for event in events if event["event"] == "learner/lost")
    assert "killed after no response" in lost["why"]
    assert (summary["status"], summary["weights_digest"]) == ("ended", clean["weights_digest"])
