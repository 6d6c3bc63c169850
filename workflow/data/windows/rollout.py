"""Feed a field surrogate its own output.

Validation, `billow evaluate` and `Surrogate.rollout` all advance their frames here. Arrays have the
shape (samples, channels, *grid), and an input begins with `history` frames of the target; see
`workflow.data.windows.steps`. They may be tensors instead, for which nothing waits for a GPU.
"""

from __future__ import annotations

import sys
from typing import Any, Protocol

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.types import Array


def library_of(values: object) -> Any:
    """Return torch for a tensor, and otherwise NumPy. The functions used here are alike in both."""
    torch = sys.modules.get("torch")
    return torch if torch and isinstance(values, torch.Tensor) else np


def latest_frame[ArrayOrTensor: Any](
    inputs: ArrayOrTensor, history: int, channels: int
) -> ArrayOrTensor:
    """Return the newest frame of an input. Predicting it again is the baseline "persistence"."""
    end = history * channels
    frame: ArrayOrTensor = inputs[:, max(0, end - channels) : end]
    return frame


def masked_like(reference: Array, array: Array) -> Array:
    """Return `array` with NaN in the invalid (NaN) cells of `reference`."""
    xp = library_of(array)

    def masked(reference: Array, array: Array) -> Any:
        return xp.where(xp.isnan(reference), np.nan, array)

    if xp is not np:
        return masked(reference, array)  # type: ignore[no-any-return]
    is_valid = not scratch.count(np.isnan, reference)
    return array if is_valid else scratch.elementwise(masked, reference, array)


def _join_channels(parts: list[Array]) -> Array:
    xp = library_of(parts[0])
    joined: Array = (scratch if xp is np else xp).concatenate(parts, axis=1)
    return joined


class Memory(Protocol):
    """Keeps a state of fixed size in place of a history. The state ends with the latest frame."""

    @property
    def frames(self) -> int:
        """The history that a state needs before the model can use it."""

    def start(self, history: Array) -> Array:
        """Return the state after some frames."""

    def advance(self, state: Array, frame: Array) -> Array:
        """Return the state after another frame."""


class Rollout:
    """The input frames of a model, as its outputs replace the true ones.

    Args:
        frames: The initial frames, oldest first, (samples, history x channels, *grid).
        history: Their number.
        memory: If given, its state takes the place of the frames.

    Attributes:
        start: The newest initial frame. Its invalid cells stay invalid.
        steps: The number of outputs so far.
    """

    def __init__(self, frames: Array, history: int, memory: Memory | None = None) -> None:
        self._memory = memory
        self._frames = memory.start(frames) if memory else frames
        self._channels = frames.shape[1] // history
        self.start = latest_frame(frames, history, self._channels)
        self.steps = 0

    def next_input(self, *given: Array) -> Array:
        """Return the frames, followed by any channels that are given for the next step."""
        return _join_channels([self._frames, *given])

    def advance(self, output: Array) -> None:
        """Replace the oldest frame by an output, which has the shape of `start`."""
        newest = masked_like(self.start, output)
        if self._memory:
            self._frames = self._memory.advance(self._frames, newest)
        elif self._frames.shape[1] == self._channels:  # saves a copy
            self._frames = newest
        else:
            self._frames = _join_channels([self._frames[:, self._channels :], newest])
        self.steps += 1
