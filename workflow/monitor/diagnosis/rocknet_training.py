"""Train RockNet on the agents that serve its shards.

Each agent receives the series once. In a step, it returns the partial logits of some rows, receives
their softmax error, and updates its own weights. Features, gradients and the optimizer's state stay
on the agent. The weights are collected at the end, to be saved.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import NodeLost
from workflow.monitor.diagnosis.agent import start_agent
from workflow.monitor.diagnosis.channel import INTERVAL_S, Channel
from workflow.monitor.diagnosis.collector import Collector
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.rocknet import RockNet, softmax
from workflow.monitor.diagnosis.shards import (
    KERNELS_PER_REPLY,
    NODES_PER_REQUEST,
    REPLY_TIMEOUT_S,
    Endpoint,
    decode_array,
    encode_array,
    encode_model,
)
from workflow.monitor.diagnosis.window import Window

EPOCHS = 30
BATCH = 128
HEALTHY_SHARE = 0.1  # of the series without a fault that are trained on
AGENT_TIMEOUT_S = 60.0
LOOPBACK = "127.0.0.1"


def train_rocknet(
    windows: Sequence[Window], labels: Sequence[Array], *, seed: int = 0, agents: int = 4
) -> RockNet:
    """Start agents on this host and train a classifier on them; see `Forest.fit`.

    Raises:
        NodeLost: An agent did not start, or stopped answering.
    """
    rng = np.random.default_rng(seed)
    series, classes = training_set(windows, labels, rng)
    model = RockNet.untrained(series.shape[1], rng)
    with local_agents(model, agents) as (channel, endpoints):
        return AgentTrainer(model, channel, endpoints).fit(series, classes, rng)


def training_set(
    windows: Sequence[Window], labels: Sequence[Array], rng: np.random.Generator
) -> tuple[Array, Array]:
    """Return the series (rows, channels, times) and classes of faulty and some healthy nodes."""
    series = np.vstack([window.series() for window in windows])
    classes = np.concatenate(labels)
    drawn = rng.random(len(classes)) < HEALTHY_SHARE
    kept = (classes > 0) | ((classes == 0) & drawn)
    return series[kept], classes[kept]


@contextmanager
def local_agents(model: RockNet, count: int) -> Iterator[tuple[Channel, list[Endpoint]]]:
    """Run agents that serve `model` on this host. Yield a channel to them, and their endpoints."""
    with ExitStack() as stack:
        collector = stack.enter_context(closing(Collector(LOOPBACK)))
        settings = {
            "address": LOOPBACK,
            "collector": collector.endpoint,
            "secret": collector.secret.hex(),
            "interfaces": [],
            "parent": os.getpid(),
            "rocknet": encode_model(model),
        }
        for index in range(count):
            agent = stack.enter_context(start_agent(settings | {"host": f"agent-{index}"}))
            stack.callback(agent.kill)
        deadline = time.monotonic() + AGENT_TIMEOUT_S
        endpoints: list[Endpoint] = []
        while len(endpoints) < count:
            if time.monotonic() > deadline:
                raise NodeLost(f"Only {len(endpoints)} of the {count} agents of RockNet started.")
            time.sleep(INTERVAL_S / 10)
            collector.snapshot()
            endpoints = collector.shard_servers()
        yield stack.enter_context(closing(Channel(LOOPBACK, collector.secret))), endpoints


class AgentTrainer:
    """Leads agents through one training, after which each serves its trained shard.

    Args:
        model: The untrained classifier with which the agents were started.
        channel: A channel of its own, with the agents' secret.
        agents: The endpoint of each shard's agent.
    """

    def __init__(self, model: RockNet, channel: Channel, agents: Sequence[Endpoint]) -> None:
        self._model = model
        self._channel = channel
        self._agents = agents
        self._ids = itertools.count()

    def fit(self, series: Array, classes: Array, rng: np.random.Generator) -> RockNet:
        """Return the classifier for a `training_set`. Raises NodeLost if an agent is silent."""
        for first in range(0, len(series), NODES_PER_REQUEST):
            self._ask("series", series[first : first + NODES_PER_REQUEST])
        targets = np.eye(len(CLASSES))[classes]
        for _ in range(EPOCHS):
            for rows in np.array_split(rng.permutation(len(series)), 1 + len(series) // BATCH):
                logits = np.sum(self._ask("logits", rows), axis=0)
                self._ask("error", (softmax(logits) - targets[rows]) / len(rows))
        return replace(self._model, weights=self._collect_weights())

    def _collect_weights(self) -> Array:
        largest = len(self._model.shards(len(self._agents))[0].weights)
        starts = range(0, largest, KERNELS_PER_REPLY)
        replies = [self._ask("weights", np.array(first)) for first in starts]
        return np.concatenate([part for shard in zip(*replies, strict=True) for part in shard])

    def _ask(self, operation: str, values: Array) -> list[Array]:
        """Return each agent's answer to a request, which is repeated if a datagram is lost."""
        request: Mapping[str, Any] = {
            "id": next(self._ids),
            "train": operation,
            "values": encode_array(values),
            "shards": len(self._agents),
        }
        answers: dict[int, Array] = {}
        pending = dict(enumerate(self._agents))
        deadline = time.monotonic() + AGENT_TIMEOUT_S
        while pending:
            if time.monotonic() > deadline:
                raise NodeLost(
                    f"The agent of RockNet's shard {min(pending)} has not answered for "
                    f"{AGENT_TIMEOUT_S:g} s. Check the free memory, and train again."
                )
            for shard, agent in pending.items():
                self._channel.send({**request, "shard": shard}, agent)
            repeat_at = time.monotonic() + REPLY_TIMEOUT_S
            while pending and time.monotonic() < repeat_at:
                for reply, _ in self._channel.receive(wait_s=REPLY_TIMEOUT_S):
                    if reply["id"] == request["id"]:
                        answers[reply["shard"]] = decode_array(reply["values"])
                        pending.pop(reply["shard"], None)
        return [answers[shard] for shard in sorted(answers)]
