"""What a step of the collective mean does at any number of ranks."""

from types import SimpleNamespace

import pytest

from benchmarks.training import gpu_model
from learners.reducers import Mean
from workflow.averaging.blocks import GradientShape, RankDescription
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import Capabilities
from workflow.config.schema import ClusterConfig, ReducerConfig
from workflow.training.planners.handshake import Connector


@pytest.mark.parametrize("ranks", [8, 512])
def test_a_step_makes_one_call_besides_its_buckets(monkeypatch, ranks):
    monkeypatch.setattr(gpu_model, "STEPS", 2)
    counts = gpu_model.count(gpu_model.networks()["U-Net"], ranks)
    assert counts.calls == counts.buckets + 1
    assert counts.after > 0.9


def test_the_busiest_process_is_measured_at_each_size(monkeypatch):
    def measure(case, rounds):
        return {"driver": case.nodes / 4, "transform": 1.0, "shard": 5.0, "objects": 99.0}

    monkeypatch.setattr(gpu_model.many_learners, "measure", measure)
    assert [gpu_model.coordination_ms(n, quick=False) for n in gpu_model.RANKS] == [5, 5, 32]


@pytest.mark.parametrize("ranks", [8, 65, 512])
def test_any_number_of_gpus_uses_nccl(ranks):
    events = []
    journal = SimpleNamespace(write=lambda name, **fields: events.append(fields))
    config = SimpleNamespace(reducer=ReducerConfig(), cluster=ClusterConfig())
    config.learners = SimpleNamespace(optimizer={})
    driver = SimpleNamespace(journal=journal, patience_s=80)
    connector = Connector(
        driver, config, aggregation=Aggregation(rule=Mean(), gradients=ranks), inline=False
    )
    nodes = [SimpleNamespace(name=f"learner-{i}", kind="learner") for i in range(ranks)]
    offered = [
        Capabilities(machine=str(i // 4), addresses=("a",), gpu=str(i), nccl=True)
        for i in range(ranks)
    ]
    handshake = connector.handshake(nodes, ["a"] * ranks, (), example=None, step=0)
    next(handshake)
    handshake.send([RankDescription(gpu, GradientShape(10**8, 10**8, 0)) for gpu in offered])
    handshake.send([None] * ranks)
    next(handshake, None)
    assert (events[0]["scheme"], events[0]["plan"]) == ("nccl", "collective")
