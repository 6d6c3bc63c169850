"""What a recording holds, read before a run starts: its Series, records, boxes, iterations."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from workflow.errors import ConfigError, DataError
from workflow.streams.adios_read import AdiosReader
from workflow.streams.openpmd import JSON_SUFFIX, MESHES, PARTICLES
from workflow.streams.openpmd_contents import Contents
from workflow.streams.openpmd_meshes import Meshes
from workflow.streams.openpmd_read import Iteration
from workflow.streams.openpmd_step import attribute_of, number_of
from workflow.types import Array, Grid, Series, StreamState

if TYPE_CHECKING:
    from workflow.streams.archive_read import ArchiveReader
    from workflow.streams.openpmd_api_read import ApiReader

# attributes that the writer makes anew from a Series; all others are carried as they are
MADE_ANEW = {"time", "dt", "timeUnitSI", "iteration", "snapshot"}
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


@dataclass(frozen=True, kw_only=True)
class Description:
    """All that is needed to check a config against a recording, and to publish it again."""

    series: Series
    offers: tuple[str, ...]  # records that every iteration has
    boxes: int  # the most that an iteration has
    iterations: tuple[int, ...]
    finished: bool  # False: its writer did not close it
    iteration_bytes: int  # of the largest iteration


def describe(
    path: Path | str, engine: str = "bp5", *, tell: Callable[[int], None] = lambda _: None
) -> Description:
    """Look through a recording. Raises DataError if it is not openPMD.

    `tell` hears of every iteration. A damaged BP file may end the process: see `adios_apart`.
    """
    reader = _open(path, engine.lower())
    series: Series | None = None
    offers: set[str] = set()
    varied: set[str] = set()  # components that are not the same constant in every iteration
    boxes = most = 0
    iterations: list[int] = []
    try:
        while (arrival := reader.poll()) is not None:
            here = series_of(arrival, *reader.software())
            series = here if series is None else _wider(series, here, varied)
            offers = set(arrival.offers()) if not iterations else offers & set(arrival.offers())
            boxes = max(boxes, len(arrival.boxes))
            most = max(most, arrival.size())
            iterations.append(arrival.iteration)
            tell(arrival.iteration)
            arrival.release()
    finally:
        reader.close()
    if series is None:
        raise DataError(f"{path}: wanted at least one iteration, got none.")
    return Description(
        series=series,
        offers=tuple(sorted(offers)),
        boxes=boxes,
        iterations=tuple(iterations),
        finished=reader.state() is StreamState.ENDED,
        iteration_bytes=most,
    )


def _open(path: Path | str, engine: str) -> AdiosReader | ArchiveReader | ApiReader:
    name = Path(path).name
    if engine == "zarr":
        from workflow.streams.archive_read import ArchiveReader

        return ArchiveReader(path, name=name, silence_s=0.0, deadline_s=0.0, follow=False)
    if engine in ("hdf5", "json"):
        from workflow.streams.openpmd_api_read import ApiReader

        return ApiReader(engine, path, name=name, deadline_s=0.0)
    if engine in ("bp5", "bp4", "bp"):
        return AdiosReader(
            "BP", path, name=name, parameters={}, silence_s=0.0, deadline_s=0.0, follow=False
        )
    raise ConfigError(
        f"describe: wanted engine bp5, zarr, hdf5 or json, got '{engine}'. A live stream cannot "
        "be described before it runs."
    )


def series_of(arrival: Iteration, software: str, version: str) -> Series:
    """The Series that one iteration tells."""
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
        grid=_grid(arrival, below),
        dt_s=contents.number(contents.base + "timeUnitSI", 1.0),
        software=software,
        software_version=version,
        units={c: contents.unit(c) for c in components},
        meshes=frozenset(contents.meshes),
        mesh_position=positions,
        constants={
            c: v.reshape(-1)[0]  # of its own type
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


def _wider(old: Series, new: Series, varied: set[str]) -> Series:
    """Species may come late: what a later iteration adds is added, what was known stays."""
    both = old.units.keys() & new.units.keys()
    varied |= {c for c in both if old.constants.get(c) != new.constants.get(c)}
    constants = {**new.constants, **old.constants}
    return replace(
        old,
        units={**new.units, **old.units},
        meshes=old.meshes | new.meshes,
        mesh_position={**new.mesh_position, **old.mesh_position},
        constants={c: v for c, v in constants.items() if c not in varied},
        attributes={**new.attributes, **old.attributes},
    )


def _is_carried(name: str) -> bool:
    if name in MADE_ANEW or "particlePatches" in name:
        return False
    return "/" not in name or name.rsplit("/", 1)[-1] not in OF_RECORDS


def _of_root(contents: Contents) -> dict[str, Any]:
    """What the series says of itself: author, date, ..., under names that begin with "/"."""
    step = contents.step
    names = {n for n in step.attributes() if n.startswith("/") and "/" not in n[1:]}
    names = {n for n in names if n[1:] not in ROOT_ANEW and not n.endswith(JSON_SUFFIX)}
    return {n: _plain(attribute_of(step, n)) for n in sorted(names)}


def _renamed(name: str, contents: Contents) -> str:
    """An attribute where our writer puts meshes and particles."""
    for path, ours in ((contents.meshes_path, MESHES), (contents.particles_path, PARTICLES)):
        if name.startswith(path):
            return ours + name[len(path) :]
    return name


def _offset(meshes: Meshes, mesh: str, below: Mapping[str, Any]) -> Array:
    """Where a mesh begins, z, y, x, in the unit of length of the series."""
    _, lattice = meshes.first(mesh)
    if lattice is None:
        return np.zeros(0)
    unit = lattice.unit_m / _scalar(below.get("unit_length"), 1.0)
    return np.asarray(np.array(lattice.offset) * unit)


def _grid(arrival: Iteration, below: Mapping[str, Any]) -> Grid:
    """From the mesh that the boxes are of; else from the boxes, with cells of size 1 m."""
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
    return number_of(value, otherwise)


def _plain(value: Any) -> str | list[str] | float | int | Array:
    """One number as a number of its own dtype, the rest as it is."""
    if isinstance(value, np.ndarray) and value.size == 1:
        return value.ravel()[0]  # type: ignore[no-any-return]
    return value  # type: ignore[no-any-return]
