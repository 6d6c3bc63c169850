"""A Legendre memory of each cell of a field, in its parallel and its recurrent form.

The network gets the coefficients of the history's difference from the latest frame, and that frame.
Training computes them from the frames of a sample in one product. A rollout updates them instead,
and so has a longer history. The Legendre window is the longest for which that makes no difference.

A recurrent state has the form of a short history: the latest frame plus each coefficient, and then
that frame. It is therefore normalised, masked and passed to the model like any other input.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer, is_lazy

from learners.components.legendre import state_matrices
from workflow.data.types import Array
from workflow.data.windows.rollout import library_of

CHANNELS = "billow_channels"  # a buffer of the network, whose length is that of the target
FORGOTTEN = 1e-4  # the most that remains of the memory from before a sample's first frame
SHRINK = 0.97  # of the window, until that holds


@cache
def memory_matrices(order: int, frames: int) -> tuple[Array, Array]:
    """Return the transition (order, order), and the weights (order, frames) of a history."""
    window = float(frames)
    while True:
        transition, entry = (matrix.numpy() for matrix in state_matrices(order, window))
        if np.linalg.norm(np.linalg.matrix_power(transition, frames), 2) <= FORGOTTEN:
            break
        window *= SHRINK
    responses = [entry]
    for _ in range(frames - 1):
        responses.append(transition @ responses[-1])
    weights = np.stack(responses[::-1], axis=1)
    weights[:, -1] -= weights.sum(axis=1)
    return transition, weights


def add_channel_count(network: nn.Module) -> None:
    """Let a network remember the channels of a frame, which an input alone does not show."""
    network.register_buffer(CHANNELS, UninitializedBuffer())


def set_channel_count(network: nn.Module, channels: int) -> None:
    """Record them, unless they are known."""
    buffer = network.get_buffer(CHANNELS)
    if is_lazy(buffer):
        buffer.materialize((channels,))
        buffer.zero_()


def channel_count(network: nn.Module) -> int:
    """Return what `set_channel_count` has recorded."""
    return int(network.get_buffer(CHANNELS).shape[0])


def with_memory(inputs: Tensor, *, order: int, frames: int, channels: int) -> Tensor:
    """Replace all frames of an input but the latest by `order` coefficients.

    Args:
        inputs: (samples, frames x channels + given channels, *grid).
        order: Coefficients per channel.
        frames: Those of a history, or order + 1 for a recurrent state.
        channels: Of one frame.
    """
    history = torch.unflatten(inputs[:, : frames * channels], 1, (frames, channels))
    if frames == order + 1:
        coefficients = history[:, :-1] - history[:, -1:]
    else:
        weights = torch.tensor(memory_matrices(order, frames)[1], dtype=inputs.dtype)
        products = weights.to(inputs.device, non_blocking=True) @ history.flatten(2)
        coefficients = products.reshape(-1, order, *history.shape[2:])
    return torch.cat([coefficients.flatten(1, 2), inputs[:, (frames - 1) * channels :]], dim=1)


@dataclass(frozen=True, kw_only=True)
class RecurrentMemory:
    """Updates states (samples, (order + 1) x channels, *grid) in physical units; also tensors.

    Attributes:
        order: Coefficients per channel.
        frames: The history that the model was trained with.
        means: The values (channels,) for which the network's input is 0, as it is in invalid cells.
    """

    order: int
    frames: int
    means: Array

    def start(self, history: Array) -> Array:
        """Return the state after some frames (samples, frames x channels, *grid), oldest first."""
        frames = history.reshape(len(history), -1, len(self.means), *history.shape[2:])
        first, *later = frames.swapaxes(0, 1)
        parts = [*[self._filled(first)] * self.order, first]
        state: Array = library_of(first).concatenate(parts, axis=1)
        for frame in later:
            state = self.advance(state, frame)
        return state

    def advance(self, state: Array, frame: Array) -> Array:
        """Return the state after another frame (samples, channels, *grid)."""
        xp = library_of(frame)
        transition = xp.asarray(memory_matrices(self.order, self.frames)[0], device=frame.device)
        parts = state.reshape(len(state), self.order + 1, *frame.shape[1:])
        before = self._filled(parts[:, -1])
        now = self._filled(frame)
        coefficients = parts[:, :-1] - before[:, None]
        coefficients[:, 0] += before - now  # a constant history has only this coefficient
        moved = transition @ coefficients.reshape(len(state), self.order, -1)
        shifted = moved.reshape(coefficients.shape) + now[:, None]
        joined: Array = xp.concatenate([shifted, frame[:, None]], axis=1)
        return joined.reshape(state.shape)

    def _filled(self, frame: Array) -> Array:
        xp = library_of(frame)
        means = self.means.astype(np.float64).reshape(-1, *[1] * (frame.ndim - 2))
        filled: Array = xp.where(xp.isnan(frame), xp.asarray(means, device=frame.device), frame)
        return filled
