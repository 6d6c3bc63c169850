"""Interfaces of the actors that `learners.use` and `replay.use` replace.

In shapes, d is the number of model parameters.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from workflow.data.types import (
    Array,
    Batch,
    Gradient,
    Sample,
    Update,
)


class ReplayShard(Protocol):
    """Serves one micro-batch per training step from recent samples and a reservoir."""

    def insert(self, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Insert iterations in the given order. That of their boxes must not affect the result.

        Returns:
            The counters `now`, `reservoir` and `seen`; `evicted_unseen`, the keys of samples
                evicted before being drawn; and `refused`, (key, reason) pairs of rejected samples.
        """
        ...

    def batch(self, step: int, moments: Mapping[str, Array]) -> tuple[Mapping[str, Any], Batch]:
        """Draw a micro-batch, determined only by the seed, the step and the shard's contents.

        If the replay strategy has a `lag`, a third argument gives [(keys, loss), ...] for the
        micro-batch drawn `lag` steps earlier.

        Args:
            step: The training step.
            moments: Statistics for normalising the arrays.

        Returns:
            A manifest (including `rows`, `from_now` and `bytes`) and the micro-batch.
        """
        ...


class Learner(Protocol):
    """Holds weights and an optimizer but no samples, so it can compute any micro-batch."""

    def gradient(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        """Compute the gradient of one micro-batch deterministically.

        An implementation that accepts a further argument `name` can recompute the micro-batch of a
        dead or slow learner. The gradient is then credited to that name.

        Args:
            batch: Normalised arrays of shape (batch, ...).

        Returns:
            Metrics and the gradient. The metrics include `learner`, `step`, `part`, `busy_s` and
                `loss`, a mapping of loss terms that contains "total".
        """
        ...

    def apply(self, update: Update) -> Mapping[str, Any]:
        """Apply an update, unless its `values` is None; return `step` and the weight `digest`."""
        ...

    def evaluate_windows(
        self,
        windows: Mapping[str, Mapping[str, Array]],
        state: Mapping[str, Array] | None = None,
    ) -> Mapping[str, Any]:
        """Compute validation losses. The same arrays and weights must give identical results.

        Args:
            windows: Normalised held-out arrays of shape (batch, ...), by window and array name.
                A window of more samples than a micro-batch may come in several parts.
            state: A state whose weights to evaluate; None uses the current weights.

        Returns:
            `losses` (loss terms by window), `rows` (sample count by window) and `busy_s`.
        """
        ...

    def state(self) -> Mapping[str, Array]:
        """Return the weights ("weights/...") and optimizer state ("optimizer/...") as arrays."""
        ...

    def load_state(self, state: Mapping[str, Array]) -> str:
        """Load the `state` of a peer or checkpoint and return the digest of its weights."""
        ...

    def digest(self) -> str:
        """Return `workflow.data.arrays.digests.digest_of_weights` of the current state."""
        ...
