"""Real agents train RockNet to the weights of plain PyTorch, whatever happens to the datagrams."""

from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch

from workflow.errors import NodeLost
from workflow.monitor.diagnosis import rocknet_training, shards
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.rocknet import RATE, RockNet
from workflow.monitor.diagnosis.rocknet_training import EPOCHS, AgentTrainer, local_agents

pytestmark = pytest.mark.slow

SERIES = np.random.default_rng(0).random((70, 5, 4), np.float32)  # one batch, in three datagrams
LABELS = np.arange(70) % len(CLASSES)
MODEL = RockNet.untrained(5, np.random.default_rng(1))


class UnreliableChannel:
    """Loses a fifth of the requests and replies, and delivers earlier requests again."""

    def __init__(self, channel):
        self.channel = channel
        self.rng = np.random.default_rng(0)
        self.sent = []

    def send(self, message, to):
        self.sent.append((message, to))
        if self.rng.random() > 0.2:
            self.channel.send(message, to)
        self.channel.send(*self.sent[self.rng.integers(len(self.sent))])

    def receive(self, *, wait_s):
        return [reply for reply in self.channel.receive(wait_s=wait_s) if self.rng.random() > 0.2]


def torch_weights():
    features = torch.tensor(MODEL.features(SERIES))
    weights = torch.tensor(MODEL.weights, requires_grad=True)
    optimizer = torch.optim.Adagrad([weights], RATE, initial_accumulator_value=1e-4, eps=0)
    for _ in range(EPOCHS):
        optimizer.zero_grad()
        logits = torch.tensordot(features, weights)
        torch.nn.functional.cross_entropy(logits, torch.tensor(LABELS)).backward()
        optimizer.step()
    return weights.detach().numpy()


def test_agents_train_their_shards_and_then_infer_with_them(monkeypatch):
    window = SimpleNamespace(
        series=lambda: SERIES, pairs=np.arange(70)[:, None], is_interface=np.ones(1)
    )
    with local_agents(MODEL, 3) as (channel, agents), monkeypatch.context() as patch:
        patch.delattr(RockNet, "features")  # only the agents can compute them
        patch.setattr(rocknet_training, "REPLY_TIMEOUT_S", 0.01)
        patch.setattr(shards, "REPLY_TIMEOUT_S", 60.0)
        trainer = AgentTrainer(MODEL, UnreliableChannel(channel), agents)
        trained = trainer.fit(SERIES, LABELS, np.random.default_rng(2))
        served = shards.AgentRockNet(MODEL, channel, lambda: agents).states(window)
    np.testing.assert_allclose(trained.weights, torch_weights(), atol=1e-8)
    np.testing.assert_allclose(served, trained.states(window), atol=1e-12)


def test_a_dead_agent_ends_the_training_with_an_error(monkeypatch):
    others = set(psutil.Process().children())
    with local_agents(MODEL, 1) as (channel, agents):
        (agent,) = set(psutil.Process().children()) - others
        agent.kill()
        monkeypatch.setattr(rocknet_training, "AGENT_TIMEOUT_S", 0.1)
        with pytest.raises(NodeLost, match="shard 0 has not answered"):
            AgentTrainer(MODEL, channel, agents).fit(SERIES, LABELS, np.random.default_rng(2))
