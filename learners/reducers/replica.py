"""Replicated aggregation: reducers repeat the same work so that none has to be trusted."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from workflow.digests import digest_of
from workflow.errors import DataError
from workflow.protocols import Attack
from workflow.types import Array, Update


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
            update = replace(update, values=self._said(update.values, step))
        return {**receipt, "digest": digest_of_update(update)}, update

    def collect(self, step: int, *offered: Any) -> tuple[Any, ...]:
        """Return (metadata, *chunks) for the other reducers in this replica group."""
        receipt, *pieces = self._reducer.collect(step, *offered)
        return receipt, *(self._said(piece, step) for piece in pieces)

    def conclude(self, step: int, *made: Any) -> tuple[Mapping[str, Any], Update]:
        """Assemble the replica group's update and add its digest to the metadata."""
        receipt, update = self._reducer.conclude(step, *made)
        return {**receipt, "digest": digest_of_update(update)}, update

    def _said(self, values: Array, step: int) -> Array:
        if self._attack is None or not values.size:
            return values
        lie = self._attack(values.ravel(), step=step, rng=np.random.default_rng(step))
        return lie.reshape(values.shape)


def digest_of_update(update: Update) -> str:
    """Hash an update's values, or its failure reason if it has none."""
    values = {} if update.values is None else {"values": update.values}
    return digest_of(values, label=update.reason)


def find_by_digest(updates: Sequence[Update], digest: str) -> Update:
    """Return the first update with this digest; raise DataError if there is none."""
    for update in updates:
        if digest_of_update(update) == digest:
            return update
    raise DataError(
        f"None of the {len(updates)} updates has the digest that the reducers reported, {digest}. "
        "More reducers are Byzantine than reducer.replicas can tolerate."
    )
