"""A reducer that takes the optimizer's step, too, for a share of the weights.

Weight-update sharding (Xu et al. 2020, arXiv 2004.13336): of n reducers each steps with one n-th of
the weights, and learners get weights instead of an update. So no learner holds the optimizer's
state, and all have the same weights bit for bit, whatever machine they run on.

A share is a run of the flat weights, in the order of the network's parameters. Its state has a flat
piece of each array by the learner's name of it, and where in the update it begins. An optimizer
that looks at each value by itself, as Adam does, makes the same bits as with all of them at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from learners.environment import deterministic_torch
from learners.protocols import Optimizer
from learners.snapshots import OPTIMIZER, WEIGHTS, OptimizerState, set_gradient
from workflow.errors import DataError
from workflow.types import Array, Update

FIRST = "first"  # in the state of a share: where in the update its values begin


class OptimizerShardReducer:
    """Node of the run graph: a reducer (`use`, with its arguments), and the step for a share."""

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
        """(receipt, weights, moments) of a share after the step; the receipt has busy_s.

        `states` has both, as they were. With `share` (number, of how many) it is what a learner
        has, and cut first.
        """
        begin = time.perf_counter()
        state = {name: array for some in states for name, array in some.items()}
        with deterministic_torch(self._threads):
            weights, moments = step_shard(
                self._optimizer, shard_state(state, *share) if share else state, update
            )
        return {"busy_s": time.perf_counter() - begin}, weights, moments


def step_shard(
    optimizer: Optimizer, state: Mapping[str, Array], update: Update
) -> tuple[dict[str, Array], dict[str, Array]]:
    """Weights and moments of a share after an update, which is clipped as a whole."""
    assert update.values is not None
    pieces = {
        name.removeprefix(WEIGHTS): torch.nn.Parameter(torch.from_numpy(np.array(array)))
        for name, array in state.items()
        if name.startswith(WEIGHTS)
    }
    first, size = int(state[FIRST]), sum(p.numel() for p in pieces.values())
    if first + size > update.values.size:
        raise DataError(
            f"update of step {update.step}: wanted {first + size:,} values or more, got "
            f"{update.values.size:,}. All learners must have the same model."
        )
    steps = OptimizerState(optimizer, pieces)
    before = {n: torch.from_numpy(np.array(a)) for n, a in state.items() if n.startswith(OPTIMIZER)}
    steps.load(before)
    values = optimizer.clip(torch.from_numpy(np.array(update.values)))
    set_gradient([p for p in pieces.values() if p.numel()], values[first : first + size])
    steps.step(update.step)
    after = {WEIGHTS + name: p.detach().numpy() for name, p in pieces.items()}
    return {FIRST: np.array(first), **after}, steps.arrays()


def shard_state(state: Mapping[str, Array], number: int, of: int) -> dict[str, Array]:
    """Share `number` of so many of a learner's state: flat copies of what belongs to it.

    Parameters that lie outside have an empty piece, so that an optimizer still knows all names.
    """
    weights = {name: array for name, array in state.items() if name.startswith(WEIGHTS)}
    size = sum(array.size for array in weights.values())
    first, last, begin = size * number // of, size * (number + 1) // of, 0
    found, here = {FIRST: np.array(first)}, dict[str, slice]()
    for name, array in weights.items():
        here[name] = slice(max(first - begin, 0), max(last - begin, 0))
        found[name] = array.reshape(-1)[here[name]].copy()
        begin += array.size
    for name, array in state.items():
        owner = _owner(name)
        if name not in found and owner in weights and found[owner].size:
            of_values = array.shape == weights[owner].shape  # else it is of all together
            found[name] = array.reshape(-1)[here[owner]].copy() if of_values else array
    return found


def merge_shards(
    shares: Sequence[Mapping[str, Array]], shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, Array]:
    """What all shares have, in one piece; `shapes` of the weights by name."""
    found: dict[str, Array] = {}
    for name in dict.fromkeys(name for share in shares for name in share if name != FIRST):
        pieces = [share[name] for share in shares if name in share]
        one = pieces[0]
        found[name] = np.concatenate(pieces).reshape(shapes[_owner(name)]) if one.ndim else one
    return found


def _owner(name: str) -> str:
    """The weights that an array of a learner's state is about."""
    if name.startswith(WEIGHTS):
        return name
    return WEIGHTS + name.removeprefix(OPTIMIZER).rpartition("/")[0]
