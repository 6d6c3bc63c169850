"""Running normalisation of fields, with one mean and standard deviation per channel."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from transforms.normalise import ROUNDING, Float64, Moments, RunningNormaliser
from workflow.errors import ConfigError, DataError
from workflow.stored import channel_moments
from workflow.types import Array, Sample


@dataclass(frozen=True, kw_only=True)
class ChannelNormaliser(RunningNormaliser):
    """Normalise arrays (channels, *grid) by channel. The field transforms use it by default.

    A channel that has been constant so far is divided by its magnitude, so that other values stay
    of order one in any unit.

    Attributes:
        arrays: The arrays that have channels; by default all. Others, and the remaining settings,
            are treated as in `RunningNormaliser`.
        history: Number of earlier frames of "target" at the start of "input". They share its scale,
            so that a network can add its output to its input.
    """

    arrays: tuple[str, ...] | None = None
    history: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.history < 0:
            raise ConfigError(f"ChannelNormaliser.history must be 0 or more, got {self.history}.")
        if grouped := [name for name in self.groups if self._has_channels(name)]:
            raise ConfigError(
                f"ChannelNormaliser.groups does not apply to '{grouped[0]}', which is normalised "
                "by channel. List only the other arrays in 'arrays'."
            )

    def measure(self, sample: Sample) -> dict[str, Array]:
        others = {name: a for name, a in sample.arrays.items() if not self._has_channels(name)}
        moments = super().measure(replace(sample, arrays=others))
        for name in filter(self._has_channels, sample.arrays):
            array = sample.arrays[name]
            array = array if array.ndim else array[None]
            moments[f"{name}/count"] = np.asarray(array.size // len(array), dtype=np.int64)
            moments[f"{name}/mean"], moments[f"{name}/m2"] = channel_moments(array)
        return moments

    def by_channel(self, name: str) -> bool:
        """Return whether `channel_moments` and `scale` alone determine an array's treatment."""
        methods = (type(self).measure, type(self).normalise)
        unchanged = methods == (ChannelNormaliser.measure, ChannelNormaliser.normalise)
        return unchanged and self._has_channels(name)

    def normalise(self, name: str, stacked: Array, moments: Moments) -> Array:
        if not self._has_channels(name):
            return super().normalise(name, stacked, moments)
        mean, std = self.scale(name, stacked, moments)
        centred = stacked - mean
        centred /= std
        return centred.astype(np.float32)

    def scale(self, name: str, stacked: Array, moments: Moments) -> tuple[Float64, Float64]:
        """Return the mean and std of an array (rows, channels, *grid), shaped to broadcast."""
        if not self._has_channels(name) or f"{name}/mean" not in moments:
            return super().scale(name, stacked, moments)
        mean, variance = _statistics(name, moments)
        if (stacked.shape[1:2] or (1,)) != mean.shape:
            raise DataError(
                f"Cannot normalise '{name}': it must have shape (rows, {len(mean)} channels, "
                f"*grid), got {stacked.shape}."
            )
        if self.history and name in ("input", "target"):
            shared = np.tile(self._shared(moments), self.history if name == "input" else 1)
            mean[: shared.shape[1]], variance[: shared.shape[1]] = shared
        std, size = np.sqrt(variance), np.abs(mean)
        constant = std <= np.maximum(self.floor, ROUNDING * size)
        std[constant] = np.where(size > self.floor, size, 1.0)[constant]
        shape = (-1,) + (1,) * (stacked.ndim - 2)
        return mean.reshape(shape), std.reshape(shape)

    def _shared(self, moments: Moments) -> Float64:
        """Return the mean and variance over all frames of the windows, (2, channels)."""
        channels = len(moments.get("target/mean", ()))
        if not 0 < self.history * channels <= len(moments.get("input/mean", ())):
            raise ConfigError(
                f"ChannelNormaliser.history is {self.history}, but 'input' does not hold that many "
                "frames of 'target'. Use the history of NextStep, or 0."
            )
        earlier = _statistics("input", moments)[:, : self.history * channels]
        frames = np.hstack([earlier, _statistics("target", moments)])
        means, variances = frames.reshape(2, -1, channels)
        return np.stack([means.mean(axis=0), variances.mean(axis=0) + means.var(axis=0)])

    def _has_channels(self, name: str) -> bool:
        return self.arrays is None or name in self.arrays


def _statistics(name: str, moments: Moments) -> Float64:
    return np.stack([moments[f"{name}/mean"], moments[f"{name}/m2"] / moments[f"{name}/count"]])
