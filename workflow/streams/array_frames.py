"""Turn a simulation's arrays into frames, for `billow.Writer` and for generators."""

from __future__ import annotations

import json
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeGuard

import numpy as np

from workflow.data.arrays.foreign import on_host
from workflow.data.contract import off_grid
from workflow.data.types import (
    CHARGE,
    LENGTH,
    MASS,
    MOMENTUM,
    Array,
    Box,
    Dimension,
    Frame,
    Grid,
    Series,
    Unit,
)
from workflow.data.windows.steps import AFTER, BEFORE
from workflow.errors import ConfigError, DataError
from workflow.streams.openpmd.labels import check_parameters
from workflow.streams.openpmd.schema import AXES, DIMENSIONS, MESHES, OFF_GRID, stored_type
from workflow.streams.openpmd.units import record_unit

log = logging.getLogger(__name__)

Shape = tuple[int, ...]

MOST_CHANNELS = 8  # a longer first axis is taken for one of the grid without a warning
PARTICLE_UNITS = {
    "position": Unit(si=1.0, dimension=LENGTH),
    "positionOffset": Unit(si=1.0, dimension=LENGTH),
    "momentum": Unit(si=1.0, dimension=MOMENTUM, weighting_power=1.0),
    "mass": Unit(si=1.0, dimension=MASS, weighting_power=1.0),
    "charge": Unit(si=1.0, dimension=CHARGE, weighting_power=1.0),
    "weighting": Unit(si=1.0, macro_weighted=True, weighting_power=1.0),
}


class FrameBuilder:
    """Checks and describes the arrays of each step. The arguments are those of `billow.Writer`.

    The grid is that of the largest field at first, and stays with the fields that are on it. The
    others stay beside it; see `workflow.data.contract.off_grid`. Without any `spacing`, there
    is no grid: each number of the state becomes a channel of a single cell.
    """

    def __init__(
        self,
        *,
        spacing: float | Sequence[float] = 1.0,
        origin: float | Sequence[float] = 0.0,
        dt: float = 1.0,
        units: Mapping[str, Unit | str | float] | None = None,
        software: str = "billow.Writer",
    ) -> None:
        self.has_grid = not (isinstance(spacing, Sequence) and len(spacing) == 0)
        self._spacing = _numbers("spacing", spacing if self.has_grid else [1.0], above=0.0)
        self._origin = _numbers("origin", origin)
        self._dt = float(_numbers("dt", [dt], above=0.0)[0])
        self._units = {name: record_unit(name, unit) for name, unit in (units or {}).items()}
        self._software = software
        self._on_grid: set[str] = set()  # records
        self._off_grid: set[str] = set()
        self._described: tuple[object, Series, Box] | None = None  # the last form of the arrays

    def build(
        self,
        step: int,
        fields: Mapping[str, Any] | None,
        *,
        time: float | None,
        particles: Mapping[str, Mapping[str, Any]] | None,
        parameters: Mapping[str, float],
        after: int | None,
    ) -> tuple[Series, Frame]:
        """Return a step's metadata and frame, or raise DataError. `after` is the previous step."""
        time_s = self.time_of(step, time, after=after)
        axes = len(self._spacing) if self._spacing.ndim else None
        if is_table(fields):
            fields, particles = dict(fields), dict(particles or {})
            particles |= {name: _table(name, fields.pop(name)) for name in (BEFORE, AFTER)}
        meshes = _meshes(fields, axes) if self.has_grid else _single_cell(fields)
        names = {name.partition("/")[0] for name in meshes}
        grid = _grid(meshes, axes, among=names & self._on_grid or names - self._off_grid)
        records = _particles(particles)
        if not meshes and not records:
            raise DataError(f"Step {step} has neither fields nor particles.")
        if after is None and grid and axes is None:
            _warn_of_channels(fields, {n: a for n, a in meshes.items() if a.shape == grid})
        beside = {
            record: off_grid.dimensions(array.shape)
            for name, array in meshes.items()
            if (record := name.partition("/")[0]) in self._off_grid or array.shape != grid
        }
        form = (list(meshes), list(records), grid, beside)
        if self._described is None or self._described[0] != form:
            description = self._describe(meshes, records, grid, beside, first=after is None)
            self._described = (form, *description)
        _, series, box = self._described
        self._off_grid |= beside.keys()
        self._on_grid = (self._on_grid | names) - self._off_grid
        return series, Frame(
            stream="",
            iteration=int(step),
            time_s=time_s,
            dt_s=self._dt,
            box=box,
            arrays=meshes | records,
            parameters=parameters,
            dimensions=beside,
        )

    def time_of(self, step: int, time: float | None, *, after: int | None) -> float:
        """Return a step's time [s], or raise DataError if that or its number is invalid."""
        if not isinstance(step, int | np.integer) or not 0 <= step < 2**32:
            raise DataError(f"step must be an integer from 0 to 2^32 - 1, got {step!r}.")
        if after is not None and step <= after:
            raise DataError(
                f"Steps must increase, but {step} follows {after}. Write all arrays of a step in "
                "one call."
            )
        return check_parameters({"time": step * self._dt if time is None else time})["time"]

    def _describe(
        self,
        meshes: Mapping[str, Array],
        records: Mapping[str, Array],
        shape: Shape,
        beside: Mapping[str, Sequence[Dimension]],
        *,
        first: bool,
    ) -> tuple[Series, Box]:
        """Describe a step from its grid's `shape` and the axes of the records `beside` it."""
        names = frozenset(name.split("/")[0] for name in meshes)
        if both := names & {name.split("/")[0] for name in records}:
            raise DataError(f"'{min(both)}' is both a field and a species. Rename one of them.")
        if reserved := names.intersection(OFF_GRID):
            raise DataError(f"The field name '{min(reserved)}' is reserved for radiation data.")
        if shape and self._origin.shape not in ((), (len(shape),)):
            raise DataError(f"origin has {self._origin.size} values, but the grid is {shape}.")
        spacing, origin = (np.resize(v, len(shape)) for v in (self._spacing, self._origin))
        units = dict.fromkeys(meshes, Unit(si=1.0))
        units |= {n: PARTICLE_UNITS.get(n.split("/")[1], Unit(si=1.0)) for n in records}
        known = {*units, *(name.rpartition("/")[0] for name in units)}
        if first and (unused := sorted(self._units.keys() - known)):
            log.warning("Units are given for %s, which the first step lacks.", ", ".join(unused))
        for name, usual in units.items():
            given = self._units.get(name) or self._units.get(name.rpartition("/")[0], usual)
            if given == Unit(si=given.si, dimension=given.dimension):  # keep the usual weighting
                dimension = given.dimension if any(given.dimension) else usual.dimension
                given = replace(usual, si=given.si, dimension=dimension)
            units[name] = given
        attributes: dict[str, Any] = {}
        for name in names:
            if name in beside:
                attributes[f"{MESHES}{name}/{DIMENSIONS}"] = json.dumps(beside[name])
            else:
                attributes[f"{MESHES}{name}/gridGlobalOffset"] = origin
        series = Series(
            grid=Grid(shape=shape[::-1], spacing_m=tuple(spacing[::-1].tolist())),
            dt_s=self._dt,
            software=self._software,
            units=units,
            meshes=names,
            attributes=attributes,
        )
        corner = np.rint(origin / spacing).astype(int)[::-1]
        return series, Box(index=0, offset=tuple(corner.tolist()), extent=shape[::-1])


def _numbers(name: str, given: Any, *, above: float = -math.inf) -> Array:
    with suppress(TypeError, ValueError):
        values = np.array(given, float)
        valid = np.isfinite(values) & (values > above)
        if values.ndim < 2 and 1 <= values.size <= len(AXES) and valid.all():
            return values
    kind = "finite" if above else "positive"
    raise ConfigError(f"{name} must be {kind}, for at most three axes; got {given!r}.")


def flatten(given: Any, what: str, prefix: str = "") -> dict[str, Array]:
    """Return the arrays in nested dicts and sequences of components, by path."""
    if not isinstance(given, Mapping):
        raise DataError(f"{what} must be a dict of arrays by name, got {type(given).__name__}.")
    arrays: dict[str, Array] = {}
    for key, value in given.items():
        if not isinstance(key, str) or not all(key.split("/")) or not key.isprintable():
            raise DataError(f"{what}: {key!r} is not a valid name.")
        name = prefix + key
        if isinstance(value, tuple) and value and all(np.ndim(part) for part in value):
            value = _components(value)
        if isinstance(value, Mapping):
            arrays |= flatten(value, what, f"{name}/")
            continue
        if np.ma.is_masked(value) and what == "fields":  # NaN marks invalid cells
            value = np.ma.filled(value.astype(np.result_type(value.dtype, np.float32)), np.nan)
        if np.ma.is_masked(value):
            raise DataError(f"'{name}' has masked values. Replace them with filled().")
        try:
            array = on_host(value)
        except (TypeError, ValueError, RuntimeError) as e:
            raise DataError(f"'{name}' cannot be converted to a NumPy array: {e}") from e
        arrays[name] = array.astype(stored_type(array.dtype, name), copy=False)
    if both := arrays.keys() & {name.rpartition("/")[0] for name in arrays}:
        raise DataError(f"'{min(both)}' is given both as an array and by components.")
    return arrays


def _components(parts: Any, prefix: str = "") -> dict[str, Any]:
    names = component_names(len(parts))
    return {prefix + name: part for name, part in zip(names, parts, strict=True)}


def component_names(count: int) -> Sequence[str]:
    """Return x, y, z, or numbers that sort in order if there are more."""
    if count <= len(AXES):
        return AXES[:count]
    return [str(i).zfill(len(str(count))) for i in range(count)]


def _meshes(fields: Any, axes: int | None) -> dict[str, Array]:
    given = flatten({} if fields is None else fields, "fields")
    for name, array in given.items():
        if not array.ndim or not array.size:
            raise DataError(f"Field '{name}' has shape {array.shape}. Pass numbers as parameters.")
        if name.count("/") > 1:
            raise DataError(f"Field '{name}' is nested too deeply. Use 'field/component'.")
    grid_axes = axes or min([len(AXES), *(array.ndim for array in given.values())])
    meshes = _unstacked(given, lambda array: _may_be_stacked(array, grid_axes))
    shapes = {array.shape for array in given.values()}
    if axes is None and len({array.shape for array in meshes.values()}) > 1:
        meshes = _unstacked(given, lambda array: _is_stacked_among(array, shapes))
    first: dict[str, Shape] = {}
    for name, array in meshes.items():
        record = name.partition("/")[0]
        if array.ndim > len(AXES):
            raise DataError(
                f"Field '{name}' of shape {array.shape} has more than {len(AXES)} axes. "
                "Give a vector field as a tuple of components, and one spacing per axis."
            )
        if first.setdefault(record, array.shape) != array.shape:
            raise DataError(
                f"The components of '{record}' must have one shape, got {first[record]} and "
                f"{array.shape}. Give each a name of its own."
            )
    return meshes


def _single_cell(fields: Any) -> dict[str, Array]:
    cell: dict[str, Array] = {}
    for name, array in flatten({} if fields is None else fields, "fields").items():
        if array.ndim + name.count("/") > 1 or not array.size:
            raise DataError(
                f"A state without a grid has only numbers and vectors, but '{name}' has shape "
                f"{array.shape}."
            )
        cell |= _components(array[:, None], f"{name}/") if array.ndim else {name: array[None]}
    return cell


def is_table(fields: Any) -> TypeGuard[Mapping[str, Any]]:
    """Return whether some fields are the states before and after a local step."""
    if not isinstance(fields, Mapping):
        return False
    return all(isinstance(fields.get(half), Mapping) for half in (BEFORE, AFTER))


def _table(half: str, columns: Mapping[str, Any]) -> dict[str, Array]:
    """Give each column of an array (rows, columns) a name."""
    table: dict[str, Array] = {}
    for name, array in flatten(columns, half).items():
        if array.ndim + name.count("/") > 2:
            raise DataError(
                f"'{half}' has numbers, and arrays (rows,) or (rows, columns), but '{name}' has "
                f"shape {array.shape}."
            )
        table |= _components(array.T, f"{name}/") if array.ndim == 2 else {name: array}
    if len(lengths := sorted({len(array) for array in table.values() if array.ndim})) > 1:
        raise DataError(f"The columns of '{half}' must have one length, got {lengths} rows.")
    return table


def _unstacked(
    arrays: Mapping[str, Array], is_stacked: Callable[[Array], bool]
) -> dict[str, Array]:
    meshes: dict[str, Array] = {}
    for name, array in arrays.items():
        has_components = "/" not in name and is_stacked(array)
        meshes |= _components(array, f"{name}/") if has_components else {name: array}
    return meshes


def _may_be_stacked(array: Array, axes: int) -> bool:
    """Return whether the first axis is more likely one of components than one of the grid."""
    return array.ndim == axes + 1 and (len(array) <= len(AXES) or len(array) < min(array.shape[1:]))


def _is_stacked_among(array: Array, shapes: Collection[Shape]) -> bool:
    """Decide the same where shapes differ. A boundary line has the shape of a component, too."""
    if array.shape[1:] not in shapes:
        return _may_be_stacked(array, len(AXES))
    is_short = len(array) <= MOST_CHANNELS and 2 * len(array) < min(array.shape[1:])
    return len(array) <= len(AXES) or is_short


def _grid(meshes: Mapping[str, Array], axes: int | None, *, among: Collection[str]) -> Shape:
    """Return the shape of the first field that has `axes`, or the most, and then the most cells."""
    shapes = [a.shape for name, a in meshes.items() if name.partition("/")[0] in among]
    fitting = [shape for shape in shapes if axes in (None, len(shape))]
    if shapes and not fitting:
        raise DataError(
            f"spacing has {axes} values, but no field has {axes} axes, as in {shapes[0]}. Give a "
            "vector field as a tuple of components, and one spacing per axis."
        )
    return max(fitting, key=lambda shape: (len(shape), math.prod(shape)), default=())


def _warn_of_channels(given: Any, meshes: Mapping[str, Array]) -> None:
    """Warn if the grid's first axis may be meant as channels, or many channels as an axis."""
    components = Counter(name.partition("/")[0] for name in meshes if "/" in name)
    for record, count in components.items():
        shape = tuple(getattr(given.get(record), "shape", ()))
        if count > MOST_CHANNELS and 0 < len(shape) <= len(AXES):
            log.warning(
                "Field '%s' of shape %s is taken as %d channels. If its first axis belongs to the "
                "grid, give one spacing per axis. Otherwise give it as tuple(%s).",
                *(record, shape, count, record),
            )
    name, array = next(iter(meshes.items()))
    is_short = array.ndim > 1 and len(array) <= min(MOST_CHANNELS, min(array.shape[1:]) // 2)
    if is_short and not any("/" in other for other in meshes):
        log.warning(
            "Field '%s' of shape %s is taken as one channel on a %d-D grid. If its first axis "
            "holds channels, give it as tuple(%s). Otherwise give one spacing per axis.",
            *(name, array.shape, array.ndim, name),
        )


def _particles(particles: Any) -> dict[str, Array]:
    records: dict[str, Array] = {}
    for name, array in flatten({} if particles is None else particles, "particles").items():
        depth = name.count("/")
        if depth == 1 and name.endswith(("/position", "/momentum")) and array.ndim == 1:
            records[f"{name}/x"] = array
        elif depth == 1 and array.ndim == 2 and 0 < array.shape[1] <= len(AXES):
            records |= _components(array.T, f"{name}/")
        elif depth in (1, 2) and array.ndim < 2:
            records[name] = array
        else:
            raise DataError(
                "particles must be {species: {record: array}} with shapes (n,) or (n, up to 3), "
                f"got '{name}' of shape {array.shape}."
            )
    for name in [name for name in records if name.split("/")[1] == "position"]:
        records.setdefault(name.replace("/position", "/positionOffset"), np.zeros((), np.float32))
    counts = {name.split("/")[0]: len(array) for name, array in records.items() if array.ndim}
    return {
        name: array if array.ndim else np.broadcast_to(array, counts.get(name.split("/")[0], 1))
        for name, array in records.items()
    }
