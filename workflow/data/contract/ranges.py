"""The range of each parameter in the training data, and a warning far outside it."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping

from workflow.data.contract.description import DataContract, Ranges

log = logging.getLogger(__name__)

MARGIN = 1 / 3  # of a range's width; a few members do not reach the ends of their design
CONSTANT_MARGIN = 0.01  # of a parameter that had only one value
ROUNDING = 2.0**-22


def widened(ranges: Ranges, parameters: Mapping[str, float]) -> Ranges:
    """Return the ranges that also include these values."""
    wider = dict(ranges)
    for name, value in parameters.items():
        low, high = ranges.get(name, (value, value))
        wider[name] = min(low, value), max(high, value)
    return wider


class RangeCheck:
    """Warns of values far outside a model's ranges, once for each order of magnitude.

    Attributes:
        ranges: Those of the parameters that the model takes.
    """

    def __init__(self, contract: DataContract) -> None:
        taken = {one.label for one in contract.channels(contract.arrays.keys() - {"target"})}
        self.ranges = {name: ends for name, ends in contract.ranges.items() if name in taken}
        self._logarithmic = contract.logarithmic
        self._warned: set[tuple[str, bool, str]] = set()

    def check(self, parameters: Mapping[str, float], where: str = "") -> None:
        """Warn of each value that the model cannot be trusted with."""
        for name, (low, high) in self.ranges.items():
            value = parameters.get(name, low)
            margin = MARGIN * (high - low) or CONSTANT_MARGIN * abs(low)
            excess = max(low - value, value - high) - ROUNDING * abs(value)
            kind = name, value > high, f"{excess:e}".partition("e")[2]
            if name in self._logarithmic and 0 < low < high:
                margin = MARGIN * math.log(high / low)
                excess = math.log(max(low / value, value / high)) if value > 0 else math.inf
            if excess > margin and kind not in self._warned:
                self._warned.add(kind)
                log.warning(
                    "%sThe parameter '%s' is %g, far outside the range that the model was trained "
                    "on (%g to %g). Its predictions may be wrong.",
                    *(where, name, value, low, high),
                )
