"""Fixed, invertible scalings of channels, for arrays and tensors; see `ChannelNormaliser.scaling`.

A power law first compresses the magnitudes (the modulus transformation of John and Draper 1980):

    y = sign(x) ((1 + |x| / floor)^power - 1) / power

It is linear below `floor`, so zeros and both signs pass smoothly, and a root above. With a power of
0 it is a logarithm. The range from `low` to `high` is then mapped to that from -2 to 2.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.data.windows.rollout import library_of
from workflow.errors import ConfigError

WIDTH = 4.0  # of a channel's range, once it is normalised
LEAST_POWER = 1e-6  # at which the formula is the logarithm, within the precision of float32

ScalingSpec = Sequence[Mapping[str, float] | None]  # by channel


def standardised(values: Any, mean: Any, std: Any) -> Any:
    """Return (values - mean) / std in the precision of the mean, with the same bits everywhere."""
    centred = values - mean
    centred *= 1 / std
    return centred


def constant_like(constant: Any, values: Any) -> Any:
    """Return an array as a constant with the library, the type and the device of some values."""
    library = library_of(values)
    if library is np:
        return constant
    return (library.tensor(constant) if library_of(constant) is np else constant).type_as(values)


class PowerLaw(NamedTuple):
    """The compression of float64 values. Both attributes broadcast against them."""

    power: Any
    floor: Any

    def compress(self, values: Any) -> Any:
        library, power, floor, sign = self._operands(values)
        grown = library.exp(library.log(values * sign / floor + 1) * power)
        return library.where(power == 1, values, (grown - 1) / power * sign)

    def expand(self, values: Any) -> Any:
        """Invert `compress`."""
        library, power, floor, sign = self._operands(values)
        grown = library.exp(library.log(values * sign * power + 1) / power)
        return library.where(power == 1, values, (grown - 1) * floor * sign)

    def _operands(self, values: Any) -> tuple[Any, Any, Any, Any]:
        """Unlike with `abs`, the gradient is right at zero."""
        library = library_of(values)
        sign = library.where(values < 0, -1.0, 1.0)
        return library, constant_like(self.power, values), constant_like(self.floor, values), sign

    def shaped(self, axes: int) -> PowerLaw:
        """Return the law of vectors by channel for values (..., channels, *grid)."""
        shape = (-1,) + (1,) * axes
        return PowerLaw(self.power.reshape(shape), self.floor.reshape(shape))


class Scaling(NamedTuple):
    """The scalings of an array. Each vector has an entry for each channel.

    Attributes:
        is_listed: Whether the channel has one. All others keep their values.
        law: The compression.
        mean: That of the compressed values.
        std: The same.
        width: That of the range, in physical units.
        is_linear: Whether no channel is compressed.
    """

    is_listed: Array
    law: PowerLaw
    mean: Array
    std: Array
    width: Array
    is_linear: bool

    @classmethod
    def of(cls, spec: ScalingSpec, channels: int = 0) -> Scaling:
        """Read the setting, and extend it to so many channels. Raises ConfigError."""
        entries = [*spec, *[None] * (channels - len(spec))]
        low, high, power, floor = np.array([*map(_numbers_of, entries)]).reshape(-1, 4).T
        law = PowerLaw(np.maximum(power, LEAST_POWER), floor.copy())
        first, last = law.compress(low), law.compress(high)
        is_listed = np.array([entry is not None for entry in entries], bool)
        mean, std = (first + last) / 2, (last - first) / WIDTH
        return cls(is_listed, law, mean, std, high - low, bool((power == 1).all()))

    def normalise(self, values: Any) -> Any:
        """Scale float64 values (samples, channels, cells)."""
        mean, std = (constant_like(vector[:, None], values) for vector in (self.mean, self.std))
        return ((values if self.is_linear else self.law.shaped(1).compress(values)) - mean) / std

    def denormalise(self, values: Any) -> Any:
        """Invert `normalise`."""
        mean, std = (constant_like(vector[:, None], values) for vector in (self.mean, self.std))
        values = values * std + mean
        return values if self.is_linear else self.law.shaped(1).expand(values)


def _numbers_of(entry: Mapping[str, float] | None) -> tuple[float, float, float, float]:
    if entry is None:
        return -WIDTH / 2, WIDTH / 2, 1.0, 1.0
    low, high = entry.get("low", math.nan), entry.get("high", math.nan)
    power = entry.get("power", 1.0)
    floor = entry.get("floor", 1.0 if power == 1 else math.nan)
    is_valid = -math.inf < low < high < math.inf and 0 <= power <= 1 and 0 < floor < math.inf
    if not is_valid or entry.keys() - {"low", "high", "power", "floor"}:
        raise ConfigError(
            "The scaling of a channel is null, or has a 'low' and a greater 'high'. It may add a "
            f"'power' from 0 to 1 with a positive 'floor'. Got {dict(entry)}."
        )
    return low, high, power, floor
