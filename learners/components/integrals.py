"""Means over the valid cells of fields (batch, channels, *grid), and changes that keep them."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from workflow.errors import ConfigError


def spatial_mean(fields: Tensor, valid: Tensor | None) -> Tensor:
    """Return the mean of each sample and channel, shaped to broadcast with the fields."""
    axes = tuple(range(2, fields.ndim))
    if valid is None:
        return fields.mean(axes, keepdim=True)
    weights = valid.to(fields.dtype)
    cells = weights.sum(axes, keepdim=True).clamp(min=1)
    return (fields * weights).sum(axes, keepdim=True) / cells


def keeping_integrals(change: Tensor, conserved: Sequence[int], valid: Tensor | None) -> Tensor:
    """Shift a change so that it sums to zero in the `conserved` channels. `valid` may weight it."""
    if not conserved:
        return change
    channels = int(change.shape[1])
    if max(conserved) >= channels:
        raise ConfigError(
            f"learners.model.conserved names channel {max(conserved)}, but the target has only "
            f"{channels}. They count from 0."
        )
    means = spatial_mean(change, valid)
    excess = [means[:, i] * float(i in conserved) for i in range(channels)]
    return change - torch.stack(excess, dim=1)
