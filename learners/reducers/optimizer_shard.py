"""Run the optimizer on one shard of the weights.

With weight-update sharding (Xu et al. 2020, arXiv 2004.13336), each of n ranks updates 1/n of
the weights and learners receive weights instead of an update. Learners hold no optimizer state, and
their weights are bitwise identical on any hardware.

A shard is a contiguous range of the flattened weights, in parameter order. Its state holds its
offset and a flat slice of each array under the learner's name for it. Element-wise optimizers such
as Adam give the same bits as without sharding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch

from learners.protocols import Optimizer
from learners.state.snapshots import OPTIMIZER, SCHEDULE, WEIGHTS, OptimizerState, set_gradient
from workflow.data.types import Array, Update
from workflow.errors import DataError

ALIGN = 16  # fused optimizers round the values after the last whole SIMD vector differently
FIRST = "first"  # state key: the shard's offset in the flat update


def step_shard(
    optimizer: Optimizer, state: Mapping[str, Array], update: Update
) -> tuple[dict[str, Array], dict[str, Array]]:
    """Clip the full update, apply it to a shard and return the new weights and moments."""
    assert update.values is not None
    pieces = {
        name.removeprefix(WEIGHTS): torch.nn.Parameter(torch.from_numpy(np.array(array)))
        for name, array in state.items()
        if name.startswith(WEIGHTS)
    }
    first = int(state[FIRST])
    size = sum(p.numel() for p in pieces.values())
    if first + size > update.values.size:
        raise DataError(
            f"The update of step {update.step} must have at least {first + size:,} values, got "
            f"{update.values.size:,}. All learners must have the same model."
        )
    steps = OptimizerState(optimizer, pieces)
    before = {n: torch.from_numpy(np.array(a)) for n, a in state.items() if n.startswith(OPTIMIZER)}
    steps.load(before)
    values = optimizer.clip(torch.from_numpy(np.array(update.values)))
    set_gradient([p for p in pieces.values() if p.numel()], values[first : first + size])
    steps.step(update.step)
    after = {WEIGHTS + name: p.detach().numpy() for name, p in pieces.items()}
    moments = {name: array for name, array in steps.arrays().items() if name != SCHEDULE}
    return {FIRST: np.array(first), **after}, moments


def shard_state(state: Mapping[str, Array], number: int, of: int) -> dict[str, Array]:
    """Return shard `number` out of `of` from a learner's state, as flat copies.

    Parameters outside the shard get empty slices, so the optimizer still sees every name.
    """
    weights = {name: array for name, array in state.items() if name.startswith(WEIGHTS)}
    sizes = [array.size for array in weights.values()]
    first = _boundary(sizes, number, of)
    last = _boundary(sizes, number + 1, of)
    found = {FIRST: np.array(first)}
    here: dict[str, slice] = {}  # the shard's range within each weight
    begin = 0
    for name, array in weights.items():
        here[name] = slice(max(first - begin, 0), max(last - begin, 0))
        found[name] = array.reshape(-1)[here[name]].copy()
        begin += array.size
    for name, array in state.items():
        owner = _owner(name)
        if name not in found and owner in weights and found[owner].size:
            of_values = array.shape == weights[owner].shape  # otherwise a per-tensor entry
            found[name] = array.reshape(-1)[here[owner]].copy() if of_values else array
    return found


def _boundary(sizes: Sequence[int], number: int, of: int) -> int:
    """Return where a shard begins, at a multiple of ALIGN values into its parameter."""
    even = sum(sizes) * number // of
    starts = np.cumsum([0, *sizes])
    return even - int(even - starts[starts <= even][-1]) % ALIGN


def merge_shards(
    shares: Sequence[Mapping[str, Array]], shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, Array]:
    """Reassemble full arrays from shards, given the weight `shapes` by name."""
    found: dict[str, Array] = {}
    for name in dict.fromkeys(name for share in shares for name in share if name != FIRST):
        pieces = [share[name] for share in shares if name in share]
        if pieces[0].ndim:
            found[name] = np.concatenate(pieces).reshape(shapes[_owner(name)])
        else:  # such as a step count, which every shard has
            found[name] = pieces[0]
    return found


def _owner(name: str) -> str:
    """Return the key of the weight that a state entry belongs to."""
    if name.startswith(WEIGHTS):
        return name
    return WEIGHTS + name.removeprefix(OPTIMIZER).rpartition("/")[0]
