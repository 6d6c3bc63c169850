"""Turn stored values into physical ones, with xarray's decoder of the CF conventions."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.system.install import install_command

PACKING = ("scale_factor", "add_offset")
NO_UNIT = ("-", "none", "unknown", "n/a", "dimensionless", "nondimensional", "unitless")


class Decoder:
    """Unpacks values in float64, and replaces invalid ones by NaN.

    An array that is not packed and has no invalid value is returned as it is.

    Args:
        attributes: Those of the array.
        fill: A further stored value that is invalid.
    """

    def __init__(self, attributes: Mapping[str, Any], fill: float | None = None) -> None:
        declared = (*_numbers(attributes, "_FillValue"), *_numbers(attributes, "missing_value"))
        self._fills = list(dict.fromkeys(value.item() for value in declared))
        self._own_fill = fill
        self._packing = {k: np.float64(v) for k in PACKING for v in _numbers(attributes, k)[:1]}
        self._unsigned = str(attributes.get("_Unsigned")).lower() == "true"
        ends = _numbers(attributes, "valid_range")
        self._low = ends[:1] if len(ends) == 2 else _numbers(attributes, "valid_min")[:1]
        self._high = ends[1:] if len(ends) == 2 else _numbers(attributes, "valid_max")[:1]

    @property
    def has_fill_value(self) -> bool:
        return bool(self._fills) or self._own_fill is not None

    def __call__(self, array: Array) -> Array:
        stored = array
        if self._unsigned and array.dtype.kind == "i":
            stored = array.view(f"u{array.dtype.itemsize}")
        fills = [self._as_stored(fill, stored) for fill in self._fills]
        fills = [fill for fill in fills if (stored == fill).any()]
        values = _decode(stored, self._packing, fills) if fills or self._packing else stored
        for invalid in self._other_invalid(stored, values):
            if invalid.any():
                values = np.where(invalid, np.nan, values)
        return values

    def _other_invalid(self, stored: Array, values: Array) -> list[Array]:
        """Return masks for what xarray does not apply: valid ranges and the layout's fill value."""
        masks = []
        if self._own_fill is not None:
            masks.append(stored == self._as_stored(self._own_fill, stored))
        for limits, is_beyond in ((self._low, np.less), (self._high, np.greater)):
            for limit in limits:
                if self._packing and limit.dtype.kind == "f" and stored.dtype.kind in "iu":
                    masks.append(is_beyond(values, limit))  # as in the NCEP reanalyses
                else:
                    masks.append(is_beyond(stored, self._as_stored(limit.item(), stored)))
        return masks

    def _as_stored(self, value: float, stored: Array) -> Any:
        """Convert an attribute, which writers often give in another type than its array."""
        if stored.dtype.kind == "f":
            with np.errstate(over="ignore"):
                return stored.dtype.type(value)
        return value + 256**stored.dtype.itemsize if self._unsigned and value < 0 else value


def coordinate_decoder(attributes: Mapping[str, Any]) -> Decoder:
    """Return a decoder without valid ranges. Those of times are stale once files are joined."""
    return Decoder({k: value for k, value in attributes.items() if not k.startswith("valid_")})


def unit_label(attributes: Mapping[str, Any]) -> str:
    """Return the unit that an array's attributes state, or ""."""
    given = (attributes.get(key) for key in ("units", "unit", "Units", "Unit", "UNITS"))
    label = next((text.strip() for text in given if isinstance(text, str)), "")
    return "" if label.lower() in NO_UNIT else label


def _decode(stored: Array, packing: Mapping[str, Any], fills: list[Any]) -> Array:
    try:
        import xarray
    except ImportError as e:
        raise ConfigError(
            f"Packed values and fill values require xarray. Run: {install_command('arrays')}"
        ) from e
    if stored.dtype.kind == "c" and packing:  # xarray would discard the imaginary part
        imaginary: Array = 1j * stored.imag * packing.get("scale_factor", 1)
        return np.asarray(_decode(stored.real, packing, fills) + imaginary)
    attributes = {**packing, "missing_value": fills} if fills else packing
    variable = xarray.Variable(["cell"], stored.ravel(), attributes)
    with warnings.catch_warnings(action="ignore"):  # about several fill values
        decoded = xarray.conventions.decode_cf_variable(
            "array", variable, decode_times=False, decode_timedelta=False
        )
    return np.asarray(decoded.values).reshape(stored.shape)


def _numbers(attributes: Mapping[str, Any], key: str) -> list[Any]:
    value = attributes.get(key)
    numbers = np.ravel(value).real if isinstance(value, float | np.ndarray) else ()
    return [number for number in numbers if not np.isnan(number)]
