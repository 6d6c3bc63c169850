"""The typical change of each channel in one step, kept in a buffer of the network.

As a buffer, it is equal in all learners and is part of every checkpoint and export.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, is_lazy

BUFFER = "billow_change"  # (2, channels): the mean square, and the number of batches in it
MEMORY = 1000  # batches after which old ones fade, because the normalisation changes too
SMALLEST = 1e-6  # a normalised change below this is rounding


def add_change_scale(network: nn.Module) -> None:
    """Register the buffer. Its size follows from the first batch."""
    network.register_buffer(BUFFER, UninitializedBuffer())


def change_scale(network: nn.Module, like: Tensor) -> Tensor:
    """Return the root mean square change, to broadcast with (batch, channels, *grid)."""
    scale = _buffer(network, like.shape[1])[0].clamp(min=SMALLEST**2).sqrt()
    return scale.reshape(-1, *[1] * (like.ndim - 2))


@torch.no_grad()
def update_change_scale(network: nn.Module, change: Tensor, valid: Tensor | None) -> None:
    """Include the changes (batch, channels, *grid) of a batch, where they are valid."""
    axes, (mean_square, count) = (0, *range(2, change.ndim)), _buffer(network, change.shape[1])
    if valid is None:
        squares = change.square().mean(axes)
    else:
        squares = (change * valid).square().sum(axes) / valid.sum(axes).clamp(min=1)
    count.copy_((count + 1).clamp(1, MEMORY))
    mean_square.lerp_(squares, 1 / count)


def forget_change_scale(network: nn.Module) -> None:
    """Let the next batch replace the typical change, if the network has one."""
    buffer = dict(network.named_buffers(recurse=False)).get(BUFFER)
    if buffer is not None and not is_lazy(buffer):
        buffer[1] = 0


def _buffer(network: nn.Module, channels: int) -> Tensor:
    buffer = network.get_buffer(BUFFER)
    if isinstance(buffer, UninitializedBuffer):  # `is_lazy` cannot be compiled
        buffer.materialize((2, channels))
        buffer.zero_()
    return buffer
