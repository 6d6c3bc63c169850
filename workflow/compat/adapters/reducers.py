"""The released actors that wrap a reducer. In a run, `Worker` does their work."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from learners.protocols import Optimizer
from learners.reducers.compression import sparsify
from learners.reducers.optimizer_shard import shard_state, step_shard
from learners.reducers.reducer import Reducer, all_finite, label_by_sender
from learners.reducers.replica import digest_of_update
from learners.runtime.environment import deterministic_torch
from workflow.protocols import Attack, Compression, Rule
from workflow.types import Array, Gradient, Update


class ReplicaReducer:
    """Actor that wraps the reducer `use(**arguments)` and reports each update's digest.

    An `attack` makes it Byzantine, for experiments.
    """

    def __init__(
        self, *, use: Callable[..., Any], attack: Attack | None = None, **arguments: Any
    ) -> None:
        self._reducer, self._attack = use(**arguments), attack

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def reduce(self, step: int, *offered: Any) -> tuple[Mapping[str, Any], Update]:
        """Call the wrapped `reduce` and add the update's digest to the metadata."""
        receipt, update = self._reducer.reduce(step, *offered)
        if update.values is not None:
            update = replace(update, values=self._attacked(update.values, step))
        return {**receipt, "digest": digest_of_update(update)}, update

    def collect(self, step: int, *offered: Any) -> tuple[Any, ...]:
        """Return (metadata, *chunks) for the other reducers in this replica group."""
        receipt, *pieces = self._reducer.collect(step, *offered)
        return receipt, *(self._attacked(piece, step) for piece in pieces)

    def conclude(self, step: int, *made: Any) -> tuple[Mapping[str, Any], Update]:
        """Assemble the replica group's update and add its digest to the metadata."""
        receipt, update = self._reducer.conclude(step, *made)
        return {**receipt, "digest": digest_of_update(update)}, update

    def _attacked(self, values: Array, step: int) -> Array:
        if self._attack is None or not values.size:
            return values
        lie = self._attack(values.ravel(), step=step, rng=np.random.default_rng(step))
        return lie.reshape(values.shape)


class OptimizerShardReducer:
    """Actor that wraps the reducer `use(**arguments)` and adds a sharded optimizer step."""

    def __init__(
        self, *, use: Callable[..., Any], optimizer: Optimizer, threads: int = 1, **arguments: Any
    ) -> None:
        self._reducer = use(**arguments)
        self._optimizer, self._threads = optimizer, threads

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def advance(
        self,
        states: Sequence[Mapping[str, Array]],
        update: Update,
        share: tuple[int, int] | None = None,
    ) -> tuple[Mapping[str, Any], Mapping[str, Array], Mapping[str, Array]]:
        """Apply an update to one shard.

        Args:
            states: Mappings that together hold the previous weights and moments.
            update: The full update.
            share: (index, shard count) if `states` is a full learner state that must be sliced
                first.

        Returns:
            Metadata (busy_s) and the shard's new weights and moments.
        """
        begin = time.perf_counter()
        state = {name: array for some in states for name, array in some.items()}
        with deterministic_torch(self._threads):
            weights, moments = step_shard(
                self._optimizer, shard_state(state, *share) if share else state, update
            )
        return {"busy_s": time.perf_counter() - begin}, weights, moments


class CompressingReducer:
    """A `Reducer` that first compresses each gradient, as a learner does before sending it."""

    def __init__(self, *, rule: Rule, quorum: int, compression: Compression) -> None:
        self._reducer, self._compression = Reducer(rule=rule, quorum=quorum), compression

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def reduce(
        self,
        step: int,
        offers: Sequence[Gradient],
        expected: Sequence[str],
        by: Sequence[str],
        *,
        memory: dict[str, Any],
    ) -> tuple[Mapping[str, Any], Update]:
        """Aggregate, and update each micro-batch's state in `memory` unless the step is skipped."""
        sent, density, after = label_by_sender(offers, by), dict[str, float](), dict[str, Any]()
        for i, offer in enumerate(sent):
            if all_finite(offer.values):
                key = f"compression/{offer.part}"
                values, density[offer.learner], after[key] = sparsify(
                    self._compression, offer.values, memory.get(key, {}), step=step
                )
                sent[i] = replace(offer, values=values)
        receipt, update = self._reducer.reduce(step, sent, expected)
        if update.values is not None:
            memory.update(after)
        return {**receipt, "density": density}, update
