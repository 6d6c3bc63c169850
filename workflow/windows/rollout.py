"""Feed a field surrogate its own output.

Validation, `billow evaluate` and `Surrogate.rollout` all advance their frames here. Arrays have the
shape (samples, channels, *grid), and an input begins with `history` frames of the target; see
`workflow.windows.steps`.
"""

from __future__ import annotations

from typing import Any, TypeVar

import numpy as np

from workflow.types import Array

ArrayOrTensor = TypeVar("ArrayOrTensor", bound=Any)


def latest_frame(inputs: ArrayOrTensor, history: int, channels: int) -> ArrayOrTensor:
    """Return the newest frame of an input. Predicting it again is the baseline "persistence"."""
    end = history * channels
    frame: ArrayOrTensor = inputs[:, max(0, end - channels) : end]
    return frame


def masked_like(reference: Array, array: Array) -> Array:
    """Return `array` with NaN in the invalid (NaN) cells of `reference`."""
    invalid = np.isnan(reference)
    return np.where(invalid, np.nan, array) if invalid.any() else array


class Rollout:
    """The input frames of a model, as its outputs replace the true ones.

    Args:
        frames: The initial frames, oldest first, (samples, history x channels, *grid).
        history: Their number.

    Attributes:
        start: The newest initial frame. Its invalid cells stay invalid.
        steps: The number of outputs so far.
        diverged: Whether any of them was not finite in a valid cell.
    """

    def __init__(self, frames: Array, history: int) -> None:
        self._frames = frames
        self._channels = frames.shape[1] // history
        self.start = latest_frame(frames, history, self._channels)
        self.steps = 0
        self.diverged = False

    def next_input(self, *given: Array) -> Array:
        """Return the frames, followed by any channels that are given for the next step."""
        return np.concatenate([self._frames, *given], axis=1)

    def advance(self, output: Array) -> None:
        """Replace the oldest frame by an output, which has the shape of `start`."""
        if not (np.isfinite(output) | np.isnan(self.start)).all():
            self.diverged = True
        newest = masked_like(self.start, output)
        self._frames = np.concatenate([self._frames[:, self._channels :], newest], axis=1)
        self.steps += 1
