"""Copy a `torch.nn.Module`. Import this only where one exists, because it loads PyTorch."""

from __future__ import annotations

import copy
from typing import Any, cast

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy


def copy_network(network: torch.nn.Module) -> torch.nn.Module:
    """Return an independent copy."""
    # deepcopy rejects lazy buffers, and computed attributes such as that of weight_norm.
    memo: dict[int, Any] = {
        id(value): value.detach().clone()
        for module in network.modules()
        for value in vars(module).values()
        if isinstance(value, Tensor) and not value.is_leaf
    }
    memo |= {
        id(b): cast(Any, type(b))(device=b.device, dtype=b.dtype)
        for b in network.buffers()
        if is_lazy(b)
    }
    return copy.deepcopy(network, memo)
