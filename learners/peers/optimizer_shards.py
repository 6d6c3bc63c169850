"""Run the optimizer on shards of the weights, and exchange the results."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.peers.transport import Exchanges, Transport, exchange_into
from learners.protocols import Optimizer
from learners.reducers.optimizer_shard import FIRST, shard_state, step_shard
from learners.runtime.environment import deterministic_torch
from learners.state.snapshots import OPTIMIZER, WEIGHTS
from workflow.averaging.blocks import Block
from workflow.data.types import Array, Update


def step_shards(
    transport: Transport,
    block: Block,
    step: int,
    values: Tensor,
    carried: dict[str, Any],
    optimizer: Optimizer,
    threads: int,
) -> Exchanges[list[Mapping[str, Array]]]:
    """Update "weights/SHARD" and this rank's "moments/SHARD" in `carried`; return the weights.

    The shards are first cut from a learner's state if `carried` has one under "whole".
    """
    shards = range(block.shards)
    rank = transport.group.rank
    whole = carried.pop("whole", None)
    if whole:
        for i in shards:
            cut = shard_state(whole, i, block.shards)
            carried[f"weights/{i}"] = {
                n: a for n, a in cut.items() if n.startswith((WEIGHTS, FIRST))
            }
            carried[f"moments/{i}"] = {n: a for n, a in cut.items() if n.startswith(OPTIMIZER)}
    update = Update(step=step, values=values.numpy(), heard=(), missing=(), suspects={}, reason="")
    tensors: dict[int, list[Tensor]] = {peer: [] for peer in range(transport.group.size)}
    for i in shards:
        weights = carried[f"weights/{i}"]
        if block.owner(i) == rank:
            with deterministic_torch(threads):
                weights, carried[f"moments/{i}"] = step_shard(
                    optimizer, weights | carried[f"moments/{i}"], update
                )
        else:
            weights = {name: np.empty_like(array) for name, array in weights.items()}
        carried[f"weights/{i}"] = weights
        tensors[block.owner(i)] += [torch.from_numpy(weights[n]).view(-1) for n in sorted(weights)]
    own = tensors.pop(rank)
    yield from exchange_into(transport, dict.fromkeys(tensors, own), tensors)
    return [carried[f"weights/{i}"] for i in shards]
