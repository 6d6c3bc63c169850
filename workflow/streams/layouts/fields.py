"""The fields of an output, as openPMD meshes in the axis order z, y, x."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

import numpy as np

from workflow.data.types import DIMENSIONLESS, Array, Dimension
from workflow.errors import DataError
from workflow.streams.layouts.dimensions import (
    as_labels,
    cell_sizes,
    is_longitude,
    kind_of,
    longitude_order,
)
from workflow.streams.layouts.outputs import Output
from workflow.streams.layouts.store import warn_once
from workflow.streams.layouts.view import ArrayView
from workflow.streams.openpmd.schema import AXES, DIMENSIONS, SUMMED, UNIT_LABEL
from workflow.streams.openpmd.step import Span

UNEVEN = 0.01  # of a cell; allows for coordinates in single precision
NO_DIMENSION = np.array(DIMENSIONLESS)


class Fields:
    """A field that lacks an axis of the grid, or has one cell along it, is repeated along it.

    An axis whose coordinates decrease is reversed. Longitudes take the known convention.

    Attributes:
        components: The field and component index of each path, such as "T" or "velocity/0".
        shapes: The shape of each field.
    """

    def __init__(self, output: Output) -> None:
        self._output = output
        specs = output.layout.fields
        self.views = {key: view for key, spec in specs.items() if (view := output.view(spec))}
        self._axes = [a for a in AXES[::-1] if any(a in spec.axes for spec in specs.values())]
        self._grid = {
            axis: next((n for v in self.views.values() if (n := v.lengths.get(axis, 1)) != 1), 1)
            for axis in self._axes
        }
        self.shapes = {
            key: tuple(self._grid[a] if _repeats(view, a) else view.lengths[a] for a in self._axes)
            for key, view in self.views.items()
        }
        self._reversed = [a for a in self._axes if self._is_reversed(a)]
        self._known_x, self._order_x = self._known_longitudes()
        if self._order_x is not None and "x" in self._reversed:
            self._reversed.remove("x")
        self.components: dict[str, tuple[str, int]] = {}
        for key, view in self.views.items():
            width = len(str(len(view.components) - 1))  # so that the names sort in order
            for i, component in enumerate(view.components):
                path = key if len(view.components) == 1 else f"{key}/{i:0{width}}"
                self.components[path] = key, component

    def at(self, output: Output) -> Fields:
        """Return the fields at another time in the same arrays."""
        later = object.__new__(Fields)
        vars(later).update(vars(self), _output=output)
        return later

    def attributes(self) -> dict[str, Any]:
        """Return the attributes of the meshes, by their path relative to the meshes' group."""
        if not self.views:
            return {}
        grid = {axis: self._grid_dimension(axis) for axis in self._axes}
        declared = self._output.layout.coordinates  # otherwise a mesh has unit cells
        cells = [grid[axis] if axis in declared else Dimension(axis) for axis in self._axes]
        origin = np.array([dimension.origin or 0.0 for dimension in cells])
        spacing = np.array([dimension.spacing or 1.0 for dimension in cells])
        named = {}
        for key, view in self.views.items():
            if view.info.dimensions or declared or len({*self.shapes.values()}) > 1:
                dimensions = self._dimensions(view, grid)
                self._output.outputs.known.setdefault(key, dimensions)
                named[f"{key}/{DIMENSIONS}"] = json.dumps(dimensions)
        shared = {
            "geometry": "cartesian",
            "axisLabels": self._axes,
            "dataOrder": "C",
            "gridSpacing": spacing,
            "gridGlobalOffset": origin,
            "gridUnitSI": np.array(1.0),
            "timeOffset": np.array(0.0),
            "unitDimension": NO_DIMENSION,
        }
        own = {"position": np.zeros(len(self._axes)), "unitSI": np.array(1.0)}
        return {
            **{f"{key}/{name}": value for key in self.views for name, value in shared.items()},
            **{f"{path}/{name}": value for path in self.components for name, value in own.items()},
            **{f"{key}/{UNIT_LABEL}": view.unit for key, view in self.views.items() if view.unit},
            **{f"{key}/{SUMMED}": np.array(1) for key, view in self.views.items() if view.summed},
            **named,
        }

    def _dimensions(self, view: ArrayView, grid: dict[str, Dimension]) -> tuple[Dimension, ...]:
        """Describe a field's axes, in an order that does not depend on how they are stored."""
        labels = self._output.outputs.labels(view.spec, view.info)
        chosen = tuple(labels[i] for i in view.components) if labels else ()
        known = {**grid, "component": Dimension("component", values=chosen)}
        for axis, scale in zip_longest(view.spec.axes, view.info.scales, fillvalue=""):
            if axis in grid and view.lengths[axis] not in (1, grid[axis].size):  # another grid
                known[axis] = self._described(Dimension(axis, scale, view.lengths[axis]))
        found, measure = [], self._measure_of(view)
        for axis, name in zip_longest(view.spec.axes, view.info.dimensions, fillvalue=""):
            dimension = known.get(axis, Dimension(axis))
            found.append(dimension._replace(name=name or dimension.name, measure=measure))
        return tuple(sorted(found, key=lambda dimension: dimension.axis))

    def _known_longitudes(self) -> tuple[Dimension | None, Array | None]:
        """Return the known axis x and its stored indices, if this output has another convention."""
        outputs = self._output.outputs
        name = self._vector_of("x")
        known = (d for key in self.views for d in outputs.known.get(key, ()) if d.axis == "x")
        if not name or (first := next(known, None)) is None:
            return None, None
        values = (
            self._coordinates(name) if is_longitude(name, outputs.attributes_of(name)) else None
        )
        same_size = all(shape[-1] == first.size for shape in self.shapes.values())
        return first, longitude_order(values, first) if values is not None and same_size else None

    def _coordinates(self, name: str | None) -> Array | None:
        if not name or (stored := self._output.small(name)) is None:
            return None
        return self._output.decoded(name, stored)

    def _vector_of(self, axis: Any) -> str:
        """Return the declared coordinates of an axis if the data has them, or else the file's."""
        declared = self._output.layout.coordinates.get(axis, "")
        if declared and (values := self._output.small(declared)) is not None:
            lacks_field = len(self.views) < len(self._output.layout.fields)  # whose they may be
            if not lacks_field or _fits(values, self._grid[axis]):
                return declared
        scales = (
            scale
            for view in self.views.values()
            for own, scale in zip(view.spec.axes, view.info.scales, strict=False)
            if own == axis and view.lengths[axis] == self._grid[axis]
        )
        return next(scales, "")

    def _is_reversed(self, axis: Any) -> bool:
        """Return whether to reverse an axis. Warn if it decreases, but the layout keeps it."""
        layout = self._output.layout
        declared = layout.coordinates.get(axis)
        name = self._vector_of(axis)
        values = self._coordinates(name)
        if values is None or not decreases(values):
            return False
        if declared and layout.ascending:
            return True
        cause = "ascending is false" if declared else f"coordinates.{axis} does not name it"
        warn_once(name, f"it decreases, but is not reversed, because source.layout.{cause}")
        return False

    def _mirrored(self, key: str, span: Span) -> Span:
        """Convert a selection of a field between the stored order of cells and that of frames."""
        parts = zip(self._axes, self.shapes[key], *span, strict=True)
        start = (size - at - n if axis in self._reversed else at for axis, size, at, n in parts)
        return tuple(start), span[1]

    def _grid_dimension(self, axis: Any) -> Dimension:
        """Describe an axis of the grid as it is read."""
        name = self._vector_of(axis)
        if axis == "x" and self._known_x and self._order_x is not None:
            return self._known_x
        values = self._coordinates(name) if axis in self._output.layout.coordinates else None
        if values is not None and not _fits(values, self._grid[axis]):
            raise DataError(
                f"source.layout.coordinates.{axis}: '{name}' has the shape {values.shape}, but the "
                f"fields have {self._grid[axis]} cells along {axis}. Check the order of their axes."
            )
        return self._described(Dimension(axis, name, self._grid[axis]))

    def _described(self, dimension: Dimension) -> Dimension:
        """Add what the coordinates of a dimension's name show."""
        axis, values = dimension.axis, self._coordinates(dimension.name)
        if values is None or not _fits(values, dimension.size):
            return dimension
        dimension = self._with_attributes(dimension)
        if spacing := uniform_spacing(values):
            falling = as_labels(values.real) if spacing < 0 and axis not in self._reversed else ()
            origin = float(values.real.min())
            return dimension._replace(origin=origin, spacing=abs(spacing), values=falling)
        labels = as_labels(values.real)
        return dimension._replace(values=labels[::-1] if axis in self._reversed else labels)

    def _with_attributes(self, dimension: Dimension) -> Dimension:
        attributes = self._output.outputs.attributes_of(dimension.name)
        kind = kind_of(attributes)
        folder, slash, _ = dimension.name.rpartition("/")
        name = attributes.get("bounds")
        bounds = self._coordinates(f"{folder}{slash}{name}") if name else None
        if bounds is None or bounds.shape != (dimension.size, 2) or not np.isfinite(bounds).all():
            return dimension._replace(kind=kind)
        sizes = cell_sizes(bounds, kind, wraps=is_longitude(dimension.name, attributes))
        sizes = sizes[::-1] if dimension.axis in self._reversed else sizes
        return dimension._replace(kind=kind, sizes=tuple(sizes.tolist()))

    def _measure_of(self, view: ArrayView) -> str:
        """Return the field that a view's attribute "cell_measures" names, preferring a volume."""
        text = str(self._output.outputs.attributes_of(view.name).get("cell_measures", ""))
        named = dict(re.findall(r"(\w+):\s*(\S+)", text))
        fields = self._output.layout.fields.items()
        keys = {spec.array.rpartition("/")[2]: key for key, spec in fields}
        return keys.get(named.get("volume", "")) or keys.get(named.get("area", ""), "")

    def spans(self, path: str) -> list[Span]:
        """Return the blocks of a component. Static fields leave the boxes to the others."""
        key = self.components[path][0]
        view, shape = self.views[key], self.shapes[key]
        if view.spec.static and not all(other.spec.static for other in self.views.values()):
            return []
        blocks = self._output.store.spans(view.name)
        if not blocks or view.info.local or any(_repeats(view, a) for a in self._axes):
            return [((0,) * len(shape), shape)]
        order = [view.spec.axes.index(axis) for axis in self._axes]
        if order == [*range(len(view.spec.axes))] and not self._reversed:
            return [*dict.fromkeys(blocks)]  # as they are stored
        spans = ((tuple(s[i] for i in order), tuple(n[i] for i in order)) for s, n in blocks)
        return [self._mirrored(key, span) for span in dict.fromkeys(spans)]

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        """Read selections of components, with one request for all components of a region."""
        regions: dict[tuple[str, Span], list[int]] = {}
        for path, (start, count) in wanted:
            key, component = self.components[path]
            regions.setdefault((key, (tuple(start), tuple(count))), []).append(component)
        requests = []
        for (key, span), components in regions.items():
            view = self.views[key]
            parts = zip(self._axes, *self._mirrored(key, span), strict=True)
            where = {axis: (at, n) for axis, at, n in parts if not _repeats(view, axis)}
            if self._order_x is not None:
                where.pop("x", None)
            requests.append((view.name, view.request(self._output.where | where, components)))
        found = {}
        read = self._output.store.fetch(requests)
        for ((key, span), components), array in zip(regions.items(), read, strict=True):
            view = self.views[key]
            split = view.split(view.decoded(array), self._axes, components)
            if self._order_x is not None and not _repeats(view, "x"):
                cells = self._order_x[span[0][-1] :][: span[1][-1]]
                split = [part.take(cells, axis=-1) for part in split]
            if self._reversed:
                axes = tuple(map(self._axes.index, self._reversed))
                split = [np.flip(part, axes).copy() for part in split]
            for component, part in zip(components, split, strict=True):
                repeated = part if part.shape == span[1] else np.broadcast_to(part, span[1]).copy()
                found[(key, component), span] = repeated
        return [found[self.components[path], (tuple(s), tuple(n))] for path, (s, n) in wanted]


def _fits(values: Array, cells: int) -> bool:
    """Return whether a vector has the coordinates of so many cells, or of their edges."""
    return values.size in values.shape and abs(values.size - cells) <= 1


def _repeats(view: ArrayView, axis: str) -> bool:
    return view.lengths.get(axis, 1) == 1


def decreases(values: Array) -> bool:
    """Return whether each value of a vector is below the one before it."""
    flat = values.ravel().real
    return flat.size > 1 and bool((flat[1:] < flat[:-1]).all())


def uniform_spacing(values: Array) -> float:
    """Return the step of an evenly spaced vector, or 0 if they are not."""
    steps = np.diff(values.ravel().real.astype(np.float64))
    mean = float(steps.mean()) if steps.size else 0.0
    return mean if mean and np.abs(steps - mean).max() <= UNEVEN * abs(mean) else 0.0
