"""The parameters of an ensemble as points of the unit cube."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from workflow.config.ensemble import ParameterRange
from workflow.data.plugins import show
from workflow.errors import ConfigError

Axis = ParameterRange | list[Any]
BELOW_ONE = math.nextafter(1.0, 0.0)


class ParameterSpace:
    """Converts between parameters and points, in which logarithmic ranges and lists are uniform.

    Attributes:
        axes: The range or the values of each parameter, in the order of a point's coordinates.
    """

    def __init__(self, axes: Mapping[str, Axis]) -> None:
        self.axes = dict(sorted(axes.items()))

    def __len__(self) -> int:
        return len(self.axes)

    def parameters(self, point: Iterable[float]) -> dict[str, Any]:
        """Return the parameters at a point, or at the nearest one within the cube."""
        inside = (min(max(float(u), 0.0), BELOW_ONE) for u in point)
        pairs = zip(self.axes.items(), inside, strict=True)
        return {name: _value(axis, u) for (name, axis), u in pairs}

    def point(self, parameters: Mapping[str, Any]) -> list[float]:
        """Return the point of some parameters; raise ConfigError if they are not of this space."""
        if parameters.keys() != self.axes.keys():
            raise ConfigError(f"the parameters are {list(self.axes)}, got {list(parameters)}.")
        return [_coordinate(name, axis, parameters[name]) for name, axis in self.axes.items()]


def _coordinate(name: str, axis: Axis, value: Any) -> float:
    if isinstance(axis, list) or axis.count:
        values = grid_values(axis)
        if value not in values:
            raise ConfigError(f"'{name}' must be one of {show(values)}, got {show(value)}.")
        return (values.index(value) + 0.5) / len(values)
    kinds = (int,) if axis.integer else (int, float)
    if not (isinstance(value, kinds) and axis.min <= value <= axis.max):
        kind = "an integer" if axis.integer else "a number"
        raise ConfigError(
            f"'{name}' must be {kind} from {axis.min} to {axis.max}, got {show(value)}."
        )
    scale = math.log if axis.log else float
    low = scale(axis.min)
    return (scale(value + axis.integer / 2) - low) / (scale(axis.max + axis.integer) - low)


def _value(axis: Axis, u: float) -> Any:
    """Map u in [0, 1) to a value."""
    if isinstance(axis, list) or axis.count:
        values = grid_values(axis)
        return values[int(u * len(values))]
    low = axis.min
    high = axis.max + axis.integer
    value = low * (high / low) ** u if axis.log else low + u * (high - low)
    return math.floor(min(value, axis.max)) if axis.integer else min(value, axis.max)


def grid_values(axis: Axis) -> list[Any]:
    """Return the values of a list, or of a range with a `count`."""
    if isinstance(axis, list):
        return axis
    assert axis.count is not None
    ends = axis.min, axis.max, axis.count
    values = np.geomspace(*ends) if axis.log else np.linspace(*ends)
    return [round(v) if axis.integer else v for v in values.tolist()]
