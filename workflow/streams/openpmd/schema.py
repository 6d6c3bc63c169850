"""Names, data types and static attributes of PIConGPU's openPMD layout.

This module is engine-independent. Names follow openPMD 1.1.0 and its ED-PIC extension. `Box` and
`Grid` use the axis order x, y(, z). Mesh data and attributes use z, y, x, except a component's
`position`, which PIConGPU writes as x, y(, z).

Most attributes depend only on the `IterationStructure` and are reused until it changes. `layout.py`
adds the others, such as the time.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal, get_args

import numpy as np

from workflow.data.contract import off_grid
from workflow.data.types import DIMENSIONLESS, Array, Series, Unit
from workflow.errors import ConfigError, DataError
from workflow.streams.openpmd.labels import decode_dimensions

Encoding = Literal["variable_based", "group_based"]
Attribute = Any  # a string, a list of strings, a number or an array of numbers

MESHES = "fields/"
PARTICLES = "particles/"
GROUPS = "__openPMD_groups"
RANK_TABLE = "/rankTable"
PATCHES = "particlePatches"
SNAPSHOT = "/data/snapshot"
SUMMED = "billowSummed"  # attribute of a mesh that holds sums over the interval between outputs
UNIT_LABEL = "billowUnit"  # attribute of a record whose unit is known only as text
DIMENSIONS = "billowDimensions"  # attribute of a record: each `Dimension` of its file, as JSON
JSON_SUFFIX = "_json"  # marks the JSON copy of a string list, since SST loses such lists
AXES = ("x", "y", "z")
# Axis names of PIConGPU's radiation meshes, which are not on the grid. If the first axis is
# RANK, each box has its own row; otherwise all boxes share the mesh.
RANK, DIRECTION, FREQUENCY = "rank", "detector direction index", "detector frequency index"
DETECTOR_DIRECTION, DETECTOR_FREQUENCY = "DetectorDirection", "DetectorFrequency"
OFF_GRID = {
    "Amplitude": (DIRECTION, FREQUENCY, "None"),
    "Amplitude_distributed": (RANK, DIRECTION, FREQUENCY),
    DETECTOR_DIRECTION: (DIRECTION, "None", "None"),
    DETECTOR_FREQUENCY: ("None", FREQUENCY, "None"),
}
ID_PROVIDER = "picongpu_idProvider"  # PIConGPU's counters of particle ids, a row per rank


@dataclass(frozen=True, kw_only=True)
class GlobalArray:
    """One variable: a global shape, and one block (start, values) per box."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    blocks: tuple[tuple[tuple[int, ...], Array], ...]

    def astype(self, dtype: np.dtype[Any]) -> GlobalArray:
        """Return the variable with another dtype, or itself if it already has that one."""
        if dtype == self.dtype:
            return self
        blocks = tuple((start, block.astype(dtype)) for start, block in self.blocks)
        return GlobalArray(dtype=dtype, shape=self.shape, blocks=blocks)


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The variables, attributes and groups of one iteration, by full path."""

    iteration: int
    hosts: tuple[str | None, ...]  # per rank; None is the writer's host, "" is unknown
    boxes: int
    variables: dict[str, GlobalArray] = field(default_factory=dict)
    attributes: dict[str, Attribute] = field(default_factory=dict)
    groups: set[str] = field(default_factory=set)
    static: AttributeSet | None = None  # static attributes shared with other iterations
    varying: dict[str, Attribute] = field(default_factory=dict)  # the rest, if `static` is set
    offered_bytes: int | None = None  # of the iteration, if this is a copy of a part of it

    @property
    def nbytes(self) -> int:
        """The size of the arrays."""
        return sum(block.nbytes for array in self.variables.values() for _, block in array.blocks)

    def group(self: Layout | AttributeSet, path: str) -> None:
        """Add a group and its ancestors."""
        parts = path.strip("/").split("/")
        self.groups.update("/" + "/".join(parts[:i]) for i in range(1, len(parts) + 1))


@lru_cache(maxsize=1024)
def stored_type(dtype: np.dtype[Any], name: str) -> np.dtype[Any]:
    """Return the ADIOS2 type that holds a dtype's values exactly, or raise DataError."""
    if dtype.kind not in "biufc" or dtype.char in "gG":
        raise DataError(
            f"{name} has the type {dtype}, which cannot be written. Convert it to bool, or to an "
            "integer, float or complex type of up to 64 bits per part."
        )
    return np.dtype({"?": "u1", "e": "f4"}.get(dtype.char) or f"{dtype.kind}{dtype.itemsize}")


class VariableTypes:
    """The stored type and the number of dimensions that each variable of a stream first had."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[np.dtype[Any], int]] = {}

    def check(self, variables: Mapping[str, GlobalArray]) -> None:
        """Raise DataError if a variable has changed or cannot be stored. Otherwise note them."""
        found = {n: (stored_type(v.dtype, n), len(v.shape)) for n, v in variables.items()}
        for name, (dtype, dimensions) in found.items():
            first = self._known.get(name, (dtype, dimensions))
            if first != (dtype, dimensions):
                raise DataError(
                    f"{name} had {first[1]} dimensions of {first[0]} in the first iteration, but "
                    f"now has shape {variables[name].shape} of {dtype}. The dtype and the number "
                    "of dimensions must not change."
                )
        self._known |= found


def check_encoding(encoding: str) -> Encoding:
    """Return the encoding, or raise ConfigError if it is unknown."""
    if encoding not in get_args(Encoding):
        raise ConfigError(
            f"encoding: '{encoding}' is not known. Use one of {', '.join(get_args(Encoding))}."
        )
    return encoding  # type: ignore[return-value]


def base_path(encoding: Encoding, iteration: int) -> str:
    """Return the path prefix of an iteration."""
    return "/data/" if encoding == "variable_based" else f"/data/{iteration}/"


BASE = base_path("variable_based", 0)


def record_of(component: str, meshes: frozenset[str] | set[str]) -> str:
    """Return the record of a component path: "e/momentum/x" -> "e/momentum"."""
    parts = component.split("/")
    return parts[0] if parts[0] in meshes else "/".join(parts[:2])


def off_grid_shape(series: Series, mesh: str) -> tuple[int, ...]:
    """Return the shape of a mesh that is beside the grid, or else (); see `contract.off_grid`."""
    axes = decode_dimensions(series.attributes.get(f"{MESHES}{mesh}/{DIMENSIONS}", "[]"))
    return tuple(axis.size for axis in axes) if off_grid.are_indices(axes) else ()


def preserve_scalar_type(value: Any) -> Any:
    """Return NumPy scalars unchanged and other numbers as float64."""
    return value if isinstance(value, np.generic) else np.float64(value)


def parse_rank_table(table: Array) -> list[str]:
    """Decode a rank table into host names."""
    rows = np.ascontiguousarray(table).view(np.uint8)
    return [bytes(row).split(b"\0")[0].decode(errors="replace") for row in rows]


def list_as_json(values: Sequence[str]) -> str:
    """Encode a string list as JSON."""
    return json.dumps(list(values))


@dataclass(frozen=True, kw_only=True, eq=False)
class IterationStructure:
    """The inputs that determine an iteration's static attributes."""

    series: Series
    encoding: Encoding
    base: str
    units: Mapping[str, Unit]
    components: Mapping[str, int]  # component -> ndim
    dimensions: int  # spatial dimensions

    def same(self, other: IterationStructure) -> bool:
        """Return whether `other` yields the same attributes."""
        return (
            self.series is other.series
            and self.base == other.base
            and self.components == other.components
            and self.units == other.units
            and self.dimensions == other.dimensions
        )

    def unit(self, name: str) -> Unit:
        """Return a component's unit, or raise DataError if it has none."""
        if name not in self.units:
            raise DataError(
                f"Record '{name}' has no unit (units are defined for "
                f"{', '.join(sorted(self.units)) or 'nothing'}). Add it to Series.units."
            )
        return self.units[name]


@dataclass(frozen=True, kw_only=True, eq=False)
class AttributeSet:
    """Attributes and groups by their full paths."""

    form: IterationStructure
    attributes: dict[str, Attribute] = field(default_factory=dict)
    groups: set[str] = field(default_factory=set)

    group = Layout.group


def static_attributes(form: IterationStructure) -> AttributeSet:
    """Build the attributes shared by all iterations with this structure."""
    static, series = AttributeSet(form=form), form.series
    static.attributes.update(root_attributes(series, form.encoding))
    static.attributes[form.base + "timeUnitSI"] = np.float64(series.dt_s)
    static.group(form.base)
    species: dict[str, None] = {}
    for name, dimensions in form.components.items():
        kind = name.split("/")[0]
        if kind in series.meshes:
            _mesh(static, form, name, dimensions)
            continue
        species[kind] = None
        if name not in series.constants:  # constants are handled below
            _record(static, form, name)
            static.group((form.base + PARTICLES + name).rsplit("/", 1)[0])
    for name, value in series.constants.items():
        if name.split("/")[0] in species:
            path = form.base + PARTICLES + name
            _record(static, form, name)
            static.attributes[f"{path}/timeOffset"] = np.float64(form.unit(name).time_offset)
            static.attributes[f"{path}/value"] = preserve_scalar_type(value)
            static.group(path)
    for kind in species:
        _patches(static, f"{form.base}{PARTICLES}{kind}/{PATCHES}", form.dimensions)
    _others(static, form)
    return static


def root_attributes(series: Series, encoding: Encoding) -> dict[str, Attribute]:
    """Return the root attributes, with meshesPath and particlesPath only if they are used."""
    paths = {}
    if series.meshes:
        paths["/meshesPath"] = MESHES
    if any(name.split("/")[0] not in series.meshes for name in series.units):
        paths["/particlesPath"] = PARTICLES
    return {
        **{name: value for name, value in series.attributes.items() if name.startswith("/")},
        **paths,
        "/openPMD": "1.1.0",
        "/openPMDextension": np.uint32(1),
        "/software": series.software,
        "/softwareVersion": series.software_version or "unknown",
        "/picongpuIOVersionMajor": np.int32(3),
        "/picongpuIOVersionMinor": np.int32(0),
        **encoding_attributes(encoding),
    }


def encoding_attributes(encoding: Encoding) -> dict[str, Attribute]:
    """Return the root attributes that describe the iteration encoding."""
    varies = encoding == "variable_based"
    return {
        "/basePath": "/data" if varies else "/data/%T/",
        "/iterationEncoding": "variableBased" if varies else "groupBased",
        "/iterationFormat": "/data" if varies else "/data/%T/",
        "__openPMD_internal/openPMD2_adios2_schema": np.uint64(0),
        "__openPMD_internal/useSteps": np.uint8(1),
        "__openPMD_internal/useModifiableAttributes": np.uint8(varies),
    }


def grid_spacing(series: Series) -> tuple[Array, float]:
    """Return the spacing (z, y, x) in the series' length unit, and that unit in metres."""
    unit_length = float(series.attributes.get("unit_length", 1.0))
    return np.array(series.grid.spacing_m[::-1]) / unit_length, unit_length


def _single(value: float | tuple[float, ...]) -> Array:
    """Convert to float32, as PIConGPU does, if that is lossless; otherwise to float64."""
    exact = np.asarray(value, np.float64)
    single = exact.astype(np.float32)
    return single if np.array_equal(single, exact) else exact


def _mesh(static: AttributeSet, form: IterationStructure, name: str, dimensions: int) -> None:
    """Add the attributes of a mesh component and its mesh."""
    kind, series = name.split("/")[0], form.series
    mesh, path, unit = form.base + MESHES + kind, form.base + MESHES + name, form.unit(name)
    labels = list(OFF_GRID.get(kind, ("x",)))
    if beside := off_grid_shape(series, kind):
        labels = [dimension.axis for dimension in off_grid.dimensions(beside)]
    spacing, unit_length = np.ones(len(labels)), 1.0
    if not beside and kind not in OFF_GRID and dimensions == len(series.grid.shape):
        labels = list((series.grid.axes or AXES)[:dimensions][::-1])
        spacing, unit_length = grid_spacing(series)
        static.attributes[f"{mesh}/fieldSmoothing"] = "none"
    static.attributes.update(
        {
            f"{mesh}/axisLabels": labels,
            f"{mesh}/dataOrder": "C",
            f"{mesh}/geometry": "other" if beside else "cartesian",
            f"{mesh}/gridSpacing": spacing,
            f"{mesh}/gridGlobalOffset": np.zeros(len(spacing)),
            f"{mesh}/gridUnitSI": np.float64(unit_length),
            f"{mesh}/timeOffset": _single(unit.time_offset),
            f"{mesh}/unitDimension": np.array(unit.dimension),
            f"{path}/unitSI": np.float64(unit.si),
            f"{path}/position": _single(series.mesh_position.get(name, (0.0,) * len(spacing))),
        }
    )
    if unit.label:
        static.attributes[f"{mesh}/{UNIT_LABEL}"] = unit.label
    if unit.summed:
        static.attributes[f"{mesh}/{SUMMED}"] = np.uint32(1)
    static.group(mesh if "/" in name else form.base + MESHES)


def _record(static: AttributeSet, form: IterationStructure, name: str) -> None:
    """Add the attributes of a particle component and its record."""
    record, unit = form.base + PARTICLES + "/".join(name.split("/")[:2]), form.unit(name)
    static.attributes.update(
        {
            f"{record}/unitDimension": np.array(unit.dimension),
            f"{record}/timeOffset": _single(unit.time_offset),
            f"{record}/macroWeighted": np.uint32(unit.macro_weighted),
            f"{record}/weightingPower": np.float64(unit.weighting_power),
            f"{form.base}{PARTICLES}{name}/unitSI": np.float64(unit.si),
        }
    )
    if unit.label:
        static.attributes[f"{record}/{UNIT_LABEL}"] = unit.label


def patch_columns(dimensions: int, axes: Sequence[str] = ()) -> Iterable[str]:
    """Yield the column names of particle patches."""
    yield from ("numParticles", "numParticlesOffset")
    for axis in (axes or AXES)[:dimensions]:
        yield from (f"offset/{axis}", f"extent/{axis}")


def _patches(static: AttributeSet, path: str, dimensions: int) -> None:
    for name in patch_columns(dimensions, static.form.series.grid.axes):
        static.attributes[f"{path}/{name}/unitSI"] = np.float64(1.0)
        static.attributes[f"{path}/{name.split('/')[0]}/unitDimension"] = np.array(DIMENSIONLESS)
    static.group(f"{path}/offset")
    static.group(f"{path}/extent")


def _others(static: AttributeSet, form: IterationStructure) -> None:
    """Add the series' non-root attributes, except those of absent meshes and species."""
    meshes = {form.base + MESHES + n for n in form.components if n in form.series.meshes}  # scalar
    there = static.groups | meshes
    for name, value in form.series.attributes.items():
        parts = name.split("/")
        if not name.startswith("/") and (
            len(parts) < 3 or form.base + "/".join(parts[:2]) in there
        ):
            static.attributes[form.base + name] = value
