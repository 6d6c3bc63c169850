"""RockNet on real agents gives the result of the whole classifier, also if an agent is frozen."""

import os
import signal
from contextlib import ExitStack, closing

import numpy as np
import pytest

from tests.unit.diagnosis.test_telemetry import eventually
from workflow.monitor.diagnosis import shards
from workflow.monitor.diagnosis.agent import start_agent
from workflow.monitor.diagnosis.channel import Channel
from workflow.monitor.diagnosis.collector import Collector
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.rocknet import RockNet
from workflow.monitor.diagnosis.window import EDGE, NODE, Window


@pytest.mark.slow
def test_agents_compute_the_features_and_return_logits(monkeypatch):
    rng, nodes = np.random.default_rng(0), shards.NODES_PER_REQUEST + 8
    pairs = np.array([pair for i in range(1, nodes) for pair in ((i - 1, i), (i, i - 1))])
    window = Window(
        t=0,
        names=[*map(str, range(nodes))],
        nodes=rng.random((nodes, len(NODE)), np.float32),
        pairs=pairs,
        edges=rng.random((len(pairs), len(EDGE)), np.float32),
    )
    model = RockNet(
        kernels=rng.normal(size=(100, window.series().shape[1], 2)),
        biases=rng.normal(size=100),
        weights=rng.normal(0, 0.1, (100, 2, len(CLASSES))),
    )
    expected, here, features = model.states(window), [], RockNet.features
    monkeypatch.setattr(RockNet, "features", lambda s, x: here.append(len(x)) or features(s, x))
    with ExitStack() as stack:
        collector = stack.enter_context(closing(Collector("127.0.0.1")))
        settings = {"address": "127.0.0.1", "interfaces": [], "parent": os.getpid()}
        settings |= {"collector": collector.endpoint, "secret": collector.secret.hex()}
        for host in "ab":
            agent = start_agent(settings | {"host": host, "rocknet": shards.encode_model(model)})
            stack.enter_context(agent)
            stack.callback(agent.kill)
        servers = eventually(
            lambda: collector.snapshot() and len(found := collector.shard_servers()) == 2 and found
        )
        channel = Channel("127.0.0.1", collector.secret)
        remote = stack.enter_context(closing(shards.AgentRockNet(model, channel, lambda: servers)))
        with monkeypatch.context() as patient:
            patient.setattr(shards, "REPLY_TIMEOUT_S", 60.0)
            np.testing.assert_allclose(remote.states(window), expected, atol=1e-12)
        assert here == []
        agent.send_signal(signal.SIGSTOP)
        os.waitpid(agent.pid, os.WUNTRACED)
        np.testing.assert_allclose(remote.states(window), expected, atol=1e-12)
        assert sum(here) >= nodes
