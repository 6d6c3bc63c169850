"""A state classifier after RockNet (arXiv:2510.13320): ROCKET features, split between agents.

Each agent's shard has some of the random kernels and their rows of a linear classifier. All shards
see the series, and exchange only partial logits, so the result is independent of their number.
During a run the agents compute them; see `workflow.diagnosis.shards`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from workflow.diagnosis.kinds import CLASSES
from workflow.diagnosis.window import Window
from workflow.types import Array

KERNELS, LENGTH, CHANNELS = 1000, 2, 3  # the last two are per kernel
EPOCHS, BATCH, RATE = 30, 128, 0.05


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
    def fit(
        cls, windows: Sequence[Window], labels: Sequence[Array], *, seed: int = 0, agents: int = 4
    ) -> RockNet:
        """Train with Adagrad; see `Forest.fit`. A shard needs only the sum of the logits."""
        rng = np.random.default_rng(seed)
        series, classes = np.vstack([w.series() for w in windows]), np.concatenate(labels)
        kept = (classes > 0) | ((classes == 0) & (rng.random(len(classes)) < 0.1))
        series, targets = series[kept], np.eye(len(CLASSES))[classes[kept]]
        used = rng.random((KERNELS, series.shape[1], 1)).argsort(axis=1) < CHANNELS
        whole = cls(
            kernels=used * rng.standard_normal((KERNELS, series.shape[1], LENGTH)),
            biases=rng.uniform(-2, 0.5, KERNELS),
            weights=np.zeros((KERNELS, 2, len(CLASSES))),
        )
        shards = [(s, s.features(series), np.zeros_like(s.weights)) for s in whole.shards(agents)]
        for _ in range(EPOCHS):
            for batch in np.array_split(rng.permutation(len(series)), 1 + len(series) // BATCH):
                logits = np.sum([shard.logits(own[batch]) for shard, own, _ in shards], axis=0)
                error = (softmax(logits) - targets[batch]) / len(batch)
                for shard, own, squares in shards:
                    gradient = np.tensordot(own[batch], error, (0, 0))
                    squares += gradient**2
                    shard.weights[:] -= RATE * gradient / np.sqrt(squares + 1e-4)
        return whole

    def states(self, window: Window) -> Array:
        series, hosts = window.series(), max(1, int(window.is_interface.sum()))
        partial = [shard.logits(shard.features(series)) for shard in self.shards(hosts)]
        return np.asarray(softmax(np.sum(partial, axis=0))[window.pairs[:, 0]])
