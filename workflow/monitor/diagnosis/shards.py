"""Compute RockNet's features on the agents, each with its share of the kernels.

The collector sends the window's series and a range of kernels, and an agent answers with partial
logits. The features, 2,000 for each node, never leave the agent. What does not come back in time is
computed by the collector, so that a verdict does not depend on the host or link that it is about.
"""

from __future__ import annotations

import base64
import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.monitor.diagnosis.channel import Channel
from workflow.monitor.diagnosis.rocknet import RockNet, ShardTrainer, softmax
from workflow.monitor.diagnosis.window import Window

AGENTS = 8  # that share the kernels; each receives the whole series
NODES_PER_REQUEST = 32  # nodes per datagram
KERNELS_PER_REPLY = 200  # whose weights fit into a datagram
REPLY_TIMEOUT_S = 0.2

Endpoint = tuple[str, int]


def encode_array(values: Array) -> dict[str, Any]:
    """Return an array as JSON values."""
    data = base64.b64encode(values.tobytes()).decode()
    return {"dtype": values.dtype.str, "shape": values.shape, "data": data}


def decode_array(encoded: Mapping[str, Any]) -> Array:
    """Invert `encode_array`."""
    values = np.frombuffer(base64.b64decode(encoded["data"]), np.dtype(encoded["dtype"]))
    return values.reshape(encoded["shape"])


def encode_model(model: RockNet) -> dict[str, Any]:
    """Return a classifier as JSON values, for `serve_shards`."""
    return {name: encode_array(values) for name, values in vars(model).items()}


def serve_shards(channel: Channel, encoded: Mapping[str, Any]) -> None:
    """Answer `AgentRockNet` and `AgentTrainer` forever. Run this in a thread of an agent."""
    model = RockNet(**{name: decode_array(values).copy() for name, values in encoded.items()})
    training = _TrainingServer()
    while True:
        for request, sender in channel.receive(wait_s=None):
            shard = model.shards(request["shards"])[request["shard"]]
            if "train" in request:
                channel.send(training.answer(request, shard), sender)
                continue
            logits = shard.logits(shard.features(decode_array(request["series"])))
            channel.send({"id": request["id"], "logits": encode_array(logits)}, sender)


class _TrainingServer:
    """An agent's side of `workflow.monitor.diagnosis.rocknet_training`."""

    def __init__(self) -> None:
        self._series: list[Array] = []
        self._trainer: ShardTrainer | None = None
        self._reply: dict[str, Any] = {"id": -1}

    def answer(self, request: Mapping[str, Any], shard: RockNet) -> Mapping[str, Any]:
        """Return the reply to the newest request. A repeated or late one has no effect."""
        if request["id"] > self._reply["id"]:
            result = self._execute(request["train"], decode_array(request["values"]), shard)
            encoded = encode_array(result)
            self._reply = {"id": request["id"], "shard": request["shard"], "values": encoded}
        return self._reply

    def _execute(self, operation: str, values: Array, shard: RockNet) -> Array:
        if operation == "series":
            self._series.append(values)
            return np.empty(0)
        if operation == "weights":
            return shard.weights[int(values) :][:KERNELS_PER_REPLY]
        if self._trainer is None:
            self._trainer = ShardTrainer(shard, np.vstack(self._series))
            self._series.clear()
        if operation == "logits":
            return self._trainer.logits(values)
        self._trainer.update(values)
        return np.empty(0)


class AgentRockNet:
    """A state classifier that gives the results of `model`.

    Args:
        model: The classifier, which the agents have too.
        channel: A channel of its own, with the agents' secret.
        agents: Returns the endpoints at which agents serve shards.
    """

    def __init__(
        self, model: RockNet, channel: Channel, agents: Callable[[], Sequence[Endpoint]]
    ) -> None:
        self.model, self._channel, self._agents = model, channel, agents
        self._ids = itertools.count()

    def states(self, window: Window) -> Array:
        series, agents = window.series(), self._agents()[:AGENTS]
        if not agents:
            return self.model.states(window)
        parts: dict[int, tuple[int, slice]] = {}  # shard and nodes, by request
        for first in range(0, len(series), NODES_PER_REQUEST):
            nodes = slice(first, first + NODES_PER_REQUEST)
            request = {"series": encode_array(series[nodes]), "shards": len(agents)}
            for index, agent in enumerate(agents):
                parts[number := next(self._ids)] = index, nodes
                self._channel.send(request | {"id": number, "shard": index}, agent)
        replies, until = dict[int, Array](), time.monotonic() + REPLY_TIMEOUT_S
        while len(replies) < len(parts) and (left_s := until - time.monotonic()) > 0:
            for reply, _ in self._channel.receive(wait_s=left_s):
                if reply["id"] in parts:
                    replies[reply["id"]] = decode_array(reply["logits"])
        shards = self.model.shards(len(agents))
        logits = np.zeros((len(series), self.model.weights.shape[-1]))
        for number, (index, nodes) in parts.items():
            if number not in replies:
                replies[number] = shards[index].logits(shards[index].features(series[nodes]))
            logits[nodes] += replies[number]
        return np.asarray(softmax(logits)[window.pairs[:, 0]])

    def close(self) -> None:
        self._channel.close()
