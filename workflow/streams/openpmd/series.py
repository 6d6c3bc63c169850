"""Derive the metadata of a series (grid, units, constants) from one of its iterations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from workflow.data.types import Array, Box, Grid, Series
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.labels import LABEL
from workflow.streams.openpmd.meshes import Meshes
from workflow.streams.openpmd.schema import AXES, JSON_SUFFIX, MESHES, PARTICLES
from workflow.streams.openpmd.step import as_number, read_attribute

# Attributes that the writer regenerates from a Series. All others are copied unchanged.
MADE_ANEW = {"time", "dt", "timeUnitSI", "iteration", "snapshot", LABEL}
ROOT_ANEW = {
    "openPMD", "openPMDextension", "basePath", "iterationEncoding", "iterationFormat",
    "meshesPath", "particlesPath", "software", "softwareVersion", "picongpuIOVersionMajor",
    "picongpuIOVersionMinor",
}  # fmt: skip
OF_RECORDS = {
    "axisLabels", "dataOrder", "geometry", "gridGlobalOffset", "gridSpacing", "gridUnitSI",
    "timeOffset",
    "unitDimension", "unitSI", "position", "macroWeighted", "weightingPower", "value", "shape",
}  # fmt: skip


class IterationMetadata(Protocol):
    """The parts of an open iteration that describe its series."""

    contents: Contents
    meshes: Meshes

    @property
    def boxes(self) -> Sequence[Box]: ...


def read_series(arrival: IterationMetadata, software: str, version: str) -> Series:
    """Derive a Series from one iteration."""
    contents, meshes = arrival.contents, arrival.meshes
    below = contents.below()
    components = [c for cs in contents.records.values() for c in cs]
    positions = {
        component: tuple(value.tolist())
        for component in components
        if contents.is_mesh(component)
        and (value := contents.vector(f"{contents.full(component)}/position")).size
    }
    return Series(
        grid=replace(_grid(arrival, below), axes=_axes(arrival.boxes[0])),
        dt_s=contents.number(contents.base + "timeUnitSI", 1.0),
        software=software,
        software_version=version,
        units={c: contents.unit(c) for c in components},
        meshes=frozenset(contents.meshes),
        mesh_position=positions,
        constants={
            c: v.reshape(-1)[0]  # preserves the dtype
            for c, v in contents.constants.items()
            if not contents.is_mesh(c) and not np.iscomplexobj(v)
        },
        attributes={
            **_of_root(contents),
            **{_renamed(n, contents): _plain(v) for n, v in below.items() if _is_carried(n)},
            **{
                f"{MESHES}{m}/gridGlobalOffset": o
                for m in contents.meshes
                if (o := _offset(meshes, m, below)).any()
            },
        },
    )


def _is_carried(name: str) -> bool:
    if name in MADE_ANEW or "particlePatches" in name:
        return False
    return "/" not in name or name.rsplit("/", 1)[-1] not in OF_RECORDS


def _of_root(contents: Contents) -> dict[str, Any]:
    """Return root attributes such as "/author" and "/date"."""
    step = contents.step
    names = {n for n in step.attributes() if n.startswith("/") and "/" not in n[1:]}
    names = {n for n in names if n[1:] not in ROOT_ANEW and not n.endswith(JSON_SUFFIX)}
    return {n: _plain(read_attribute(step, n)) for n in sorted(names)}


def _renamed(name: str, contents: Contents) -> str:
    """Map an attribute name to Billow's mesh and particle paths."""
    for path, ours in ((contents.meshes_path, MESHES), (contents.particles_path, PARTICLES)):
        if name.startswith(path) and (path or name.partition("/")[0] in contents.meshes):
            return ours + name[len(path) :]
    return name


def _offset(meshes: Meshes, mesh: str, below: Mapping[str, Any]) -> Array:
    """Return a mesh's origin (z, y, x) in the series' length unit."""
    _, lattice = meshes.first(mesh)
    if lattice is None:
        return np.zeros(0)
    unit = lattice.unit_m / _scalar(below.get("unit_length"), 1.0)
    return np.asarray(np.array(lattice.offset) * unit)


def _axes(box: Box) -> tuple[str, ...]:
    """Return the names of Cartesian axes other than the default x, y(, z), or else ()."""
    axes = box.domain.axes if box.domain else ()
    return axes if set(axes) <= set(AXES) and axes != AXES[: len(axes)] else ()


def _grid(arrival: IterationMetadata, below: Mapping[str, Any]) -> Grid:
    """Derive the grid from a partitioned mesh, or from the boxes (default cell size: 1 m)."""
    for mesh in sorted(arrival.contents.meshes):
        _, lattice = arrival.meshes.first(mesh)
        if lattice is not None and arrival.meshes.is_divided(lattice, arrival.boxes, None):
            return lattice.grid()
    ends = [np.add(b.offset, b.extent) for b in arrival.boxes]
    cells = tuple(int(n) for n in np.max(ends, axis=0))
    unit = _scalar(below.get("unit_length"), 1.0)
    names = ("cell_width", "cell_height", "cell_depth")[: len(cells)]
    return Grid(shape=cells, spacing_m=tuple(_scalar(below.get(n), 1.0) * unit for n in names))


def _scalar(value: Any, otherwise: float) -> float:
    return as_number(value, otherwise)


def _plain(value: Any) -> str | list[str] | float | int | Array:
    """Convert a one-element array to a NumPy scalar; return other values unchanged."""
    if isinstance(value, np.ndarray) and value.size == 1:
        return value.ravel()[0]  # type: ignore[no-any-return]
    return value  # type: ignore[no-any-return]
