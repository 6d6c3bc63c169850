"""A state classifier after RockNet (arXiv:2510.13320): ROCKET features, split between agents.

Each agent's shard has some of the random kernels and their rows of a linear classifier. All shards
see the series, and exchange only partial logits, so the result is independent of their number.
The agents compute and train them; see `workflow.monitor.diagnosis.shards` and `rocknet_training`.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from workflow.data.types import Array
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.window import Window

KERNELS, LENGTH, CHANNELS = 1000, 2, 3  # the last two are per kernel
RATE = 0.05  # of Adagrad


def softmax(logits: Array) -> Array:
    weights = np.exp(logits - logits.max(axis=1, keepdims=True))
    return np.asarray(weights / weights.sum(axis=1, keepdims=True))


@dataclass(frozen=True, kw_only=True)
class RockNet:
    """A whole classifier, or one agent's shard of it."""

    kernels: Array  # (kernels, channels, LENGTH)
    biases: Array  # (kernels,)
    weights: Array  # (kernels, 2, CLASSES)

    def shards(self, agents: int) -> list[RockNet]:
        """Split the kernels evenly. The shards share this classifier's memory."""
        pieces = (np.array_split(a, agents) for a in (self.kernels, self.biases, self.weights))
        return [RockNet(kernels=k, biases=b, weights=w) for k, b, w in zip(*pieces, strict=True)]

    def features(self, series: Array) -> Array:
        """Return each kernel's share of positive outputs and its latest one (rows, kernels, 2)."""
        spans = np.lib.stride_tricks.sliding_window_view(series, LENGTH, axis=2)
        outputs = np.tensordot(spans, self.kernels, ([1, 3], [1, 2])) + self.biases
        return np.stack([(outputs > 0).mean(axis=1), np.tanh(outputs[:, -1].clip(0))], axis=-1)

    def logits(self, features: Array) -> Array:
        return np.tensordot(features, self.weights)

    @classmethod
    def untrained(cls, channels: int, rng: np.random.Generator) -> RockNet:
        """Return random kernels for series of so many channels, and weights of zero."""
        used = rng.random((KERNELS, channels, 1)).argsort(axis=1) < CHANNELS
        return cls(
            kernels=used * rng.standard_normal((KERNELS, channels, LENGTH)),
            biases=rng.uniform(-2, 0.5, KERNELS),
            weights=np.zeros((KERNELS, 2, len(CLASSES))),
        )

    def states(self, window: Window) -> Array:
        series, hosts = window.series(), max(1, int(window.is_interface.sum()))
        partial = [shard.logits(shard.features(series)) for shard in self.shards(hosts)]
        return np.asarray(softmax(np.sum(partial, axis=0))[window.pairs[:, 0]])


class ShardTrainer:
    """Trains the weights of `shard` in place with Adagrad, on series (rows, channels, times)."""

    def __init__(self, shard: RockNet, series: Array) -> None:
        self._shard = shard
        self._features = shard.features(series)
        self._batch = self._features[:0]
        self._squares = np.zeros_like(shard.weights)

    def logits(self, rows: Array) -> Array:
        """Begin a step on these rows, and return their partial logits (rows, CLASSES)."""
        self._batch = self._features[rows]
        return self._shard.logits(self._batch)

    def update(self, error: Array) -> None:
        """End the step, given the loss's gradient with respect to the summed logits."""
        gradient = np.tensordot(self._batch, error, (0, 0))
        self._squares += gradient**2
        self._shard.weights[:] -= RATE * gradient / np.sqrt(self._squares + 1e-4)
