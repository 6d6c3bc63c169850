"""Read an array in the order of known dimensions, where the file's names make that unambiguous."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.contract.comparison import USUAL_AXES
from workflow.data.types import Array, Dimension
from workflow.streams.layouts.decoding import unit_label
from workflow.streams.layouts.spec import ArraySpec
from workflow.streams.layouts.store import ArrayInfo

Labels = tuple[float | str, ...]
NORTH = re.compile(r"degrees?[_ ]?n(orth)?")
PRESSURES = ("pa", "hpa", "mb", "mbar", "millibar", "millibars")


def with_known_axes(spec: ArraySpec, info: ArrayInfo, known: Sequence[Dimension]) -> ArraySpec:
    """Return the declaration of an array that has some of the known dimensions in other places."""
    axes = {dimension.name: dimension.axis for dimension in known if dimension.name}
    usual = USUAL_AXES if any(dimension.size for dimension in known) else {}  # 0 in old models
    named = [axes.get(name) or usual.get(name.lower()) for name in info.dimensions]
    others = list(spec.axes)
    for axis in filter(None, named):
        if axis not in others:
            return spec
        others.remove(axis)
    if len(named) != len(spec.axes):
        return spec
    found = tuple(axis or others.pop(0) for axis in named)
    return spec if found == spec.axes else spec.model_copy(update={"axes": found})


def with_known_components(spec: ArraySpec, labels: Labels, known: Sequence[Dimension]) -> ArraySpec:
    """Return the declaration that reads the components with the known labels, if it has all."""
    wanted = next((dimension.values for dimension in known if dimension.axis == "component"), ())
    if not wanted or len(set(labels)) < len(labels) or not set(wanted) <= set(labels):
        return spec
    return spec.model_copy(update={"components": tuple(map(labels.index, wanted))})


def is_longitude(name: str, attributes: Mapping[str, Any]) -> bool:
    """Return whether a coordinate is in degrees that repeat after 360."""
    return name.lower() in ("lon", "longitude") or str(attributes.get("units")) == "degrees_east"


def kind_of(attributes: Mapping[str, Any]) -> str:
    """Return the `Dimension.kind` of a coordinate, by the CF conventions."""
    unit = unit_label(attributes).lower()
    standard_name = str(attributes.get("standard_name", ""))
    is_angle = unit.startswith("deg") or not unit
    if NORTH.fullmatch(unit) or (standard_name in ("latitude", "grid_latitude") and is_angle):
        return "latitude"
    if "positive" in attributes or unit in PRESSURES:
        return "level"
    return "" if is_angle else "other"


def cell_sizes(bounds: Array, kind: str, *, wraps: bool) -> Array:
    """Return the `Dimension.sizes` of cells with the bounds (cells, 2)."""
    ends = bounds.real.astype(np.float64)
    if kind == "latitude":
        ends = np.sin(np.radians(ends.clip(-90, 90)))
    sizes = np.abs(ends[:, 1] - ends[:, 0])
    return np.asarray(np.minimum(sizes, 360 - sizes) if wraps else sizes)


def longitude_order(values: Array, known: Dimension) -> Array | None:
    """Return the stored index of each known longitude, if they differ only in their convention."""
    if known.origin is None or known.spacing is None or values.size != known.size:
        return None
    stored = values.ravel().real.astype(np.float64)
    wanted = known.origin + known.spacing * np.arange(known.size)
    slack = 0.01 * known.spacing
    order = np.argsort((stored - known.origin + slack) % 360)
    is_same = np.abs((stored[order] - wanted + 180) % 360 - 180).max() <= slack
    return order if is_same and np.abs(stored[order] - wanted).max() > slack else None


def as_labels(values: Array) -> Labels:
    """Return numbers, to the precision of float32, or texts."""
    if values.dtype.kind in "biuf":
        return tuple(float(f"{value:.7g}") for value in np.nan_to_num(values).ravel().tolist())
    if values.ndim == 2 and values.dtype == "S1":  # NetCDF's classic formats store characters
        values = np.array([b"".join(row) for row in values])
    texts = values.ravel().tolist()
    return tuple(t.decode(errors="replace") if isinstance(t, bytes) else str(t) for t in texts)
