"""One of several reducers that do the same work, so that none has to be believed."""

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
    """Node of the run graph: a reducer (`use`, with its arguments) that tells what it made.

    With an attack it lies, for experiments.
    """

    def __init__(
        self, *, use: Callable[..., Any], attack: Attack | None = None, **arguments: Any
    ) -> None:
        self._reducer, self._attack = use(**arguments), attack

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def reduce(self, step: int, *offered: Any) -> tuple[Mapping[str, Any], Update]:
        """(receipt, update) of the reducer; the receipt has the update's digest, too."""
        receipt, update = self._reducer.reduce(step, *offered)
        if update.values is not None:
            update = replace(update, values=self._said(update.values, step))
        return {**receipt, "digest": digest_of_update(update)}, update

    def collect(self, step: int, *offered: Any) -> tuple[Any, ...]:
        """(receipt, *pieces) of one of several, which go to others of its crew."""
        receipt, *pieces = self._reducer.collect(step, *offered)
        return receipt, *(self._said(piece, step) for piece in pieces)

    def conclude(self, step: int, *made: Any) -> tuple[Mapping[str, Any], Update]:
        """The same as `reduce`, of what its crew made."""
        receipt, update = self._reducer.conclude(step, *made)
        return {**receipt, "digest": digest_of_update(update)}, update

    def _said(self, values: Array, step: int) -> Array:
        if self._attack is None or not values.size:
            return values
        lie = self._attack(values.ravel(), step=step, rng=np.random.default_rng(step))
        return lie.reshape(values.shape)


def digest_of_update(update: Update) -> str:
    """Of its values; of one without any, of the reason."""
    values = {} if update.values is None else {"values": update.values}
    return digest_of(values, label=update.reason)


def find_by_digest(updates: Sequence[Update], digest: str) -> Update:
    """The first that has it; DataError if none does."""
    for update in updates:
        if digest_of_update(update) == digest:
            return update
    raise DataError(
        f"none of {len(updates)} updates has the digest that its reducers told, {digest}: more of "
        "them lie than reducer.copies can stand."
    )
