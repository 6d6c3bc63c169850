"""Check that Billow and openPMD-api read the same values, units, positions and times.

    python -m benchmarks.streaming.against_openpmd_api PATH...     (needs the extra hdf5)

A path is a BP folder, an .h5 or .json file, a pattern such as simData_%06T.bp5, or a folder of
series. Prints one line per series and exits with code 1 if any differs.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import openpmd_api as io

from workflow import streams
from workflow.data.protocols import StreamReader
from workflow.data.types import Array, Box, Frame, StreamState
from workflow.errors import BillowError
from workflow.streams.files.series import detect_engine

SCALAR = io.Mesh_Record_Component.SCALAR
AXES = ("x", "y", "z")


@dataclass(frozen=True, kw_only=True)
class Mesh:
    """Where the numbers of a mesh lie, each in the order of its stored array."""

    labels: tuple[str, ...]
    spacing_m: tuple[float, ...]
    first_m: tuple[float, ...]  # of the first cell
    position: tuple[float, ...]  # of the component in the cell, as it is written

    @property
    def on_grid(self) -> bool:
        return bool(self.labels) and set(self.labels) <= set(AXES)

    @property
    def turn(self) -> tuple[int, ...]:
        """Stored axes in the order z, y, x."""
        return tuple(sorted(range(len(self.labels)), key=lambda i: self.labels[i], reverse=True))

    @property
    def corner(self) -> tuple[int, ...]:
        """The first cell, x, y(, z), in the full grid."""
        cells = np.rint(np.array(self.first_m) / self.spacing_m).astype(int)
        return tuple(int(cells[i]) for i in self.turn[::-1])


@dataclass(frozen=True, kw_only=True)
class Component:
    """One component of a record, whole, as it is stored."""

    array: Array
    si: float
    dimension: tuple[float, ...]
    time_offset: float
    macro_weighted: bool = False
    weighting_power: float = 0.0
    mesh: Mesh | None = None  # None: of particles


@dataclass(frozen=True, kw_only=True)
class Told:
    """One iteration."""

    time_s: float
    dt_s: float
    components: dict[str, Component]  # by path, as in a Frame
    patches: dict[str, dict[str, Array]] = field(default_factory=dict)  # species -> column


# ---------------------------------------------------------------- as openPMD-api reads it


def read_by_openpmd_api(
    path: Path | str, *, parameters: Mapping[str, str] | None = None
) -> Iterator[tuple[int, Told]]:
    """Every iteration. `parameters` are those of the ADIOS2 engine."""
    settings = {
        "defer_iteration_parsing": True,
        "adios2": {"engine": {"parameters": dict(parameters or {})}},
    }
    series = io.Series(str(path), io.Access.read_linear, json.dumps(settings))
    for iteration in series.read_iterations():
        yield iteration.iteration_index, _told(series, iteration)
        iteration.close()


def _told(series: Any, iteration: Any) -> Told:
    found = [
        (path, record, component, _load(component))
        for path, record in _records(iteration)
        for path, component in _components(record, path)
    ]
    patches = {
        kind: {
            (record if c == SCALAR else f"{record}/{c}"): species.particle_patches[record][c].load()
            for record in species.particle_patches
            for c in species.particle_patches[record]
        }
        for kind, species in iteration.particles.items()
        if "numParticles" in species.particle_patches
    }
    series.flush()
    return Told(
        time_s=iteration.time * iteration.time_unit_SI,
        dt_s=iteration.dt * iteration.time_unit_SI,
        components={p: _component(r, c, np.array(a)) for p, r, c, a in found},
        patches={k: {n: np.array(a) for n, a in of.items()} for k, of in patches.items()},
    )


def _records(iteration: Any) -> Iterator[tuple[str, Any]]:
    yield from iteration.meshes.items()
    for kind, species in iteration.particles.items():
        for name, record in species.items():
            yield f"{kind}/{name}", record


def _components(record: Any, path: str) -> Iterator[tuple[str, Any]]:
    if record.scalar:
        yield path, record[SCALAR]
    else:
        for name in record:
            yield f"{path}/{name}", record[name]


def _load(component: Any) -> Array:
    if 0 in component.shape:  # the load of nothing is an error
        return np.zeros(component.shape, component.dtype)
    return component.load_chunk()  # type: ignore[no-any-return]


def _component(record: Any, component: Any, array: Array) -> Component:
    def of_record(name: str, otherwise: Any) -> Any:
        return record.get_attribute(name) if name in record.attributes else otherwise

    return Component(
        array=array,
        si=component.unit_SI,
        dimension=tuple(record.unit_dimension),
        time_offset=record.time_offset,
        macro_weighted=bool(of_record("macroWeighted", 0)),
        weighting_power=float(of_record("weightingPower", 0.0)),
        mesh=_mesh(record, component) if isinstance(record, io.Mesh) else None,
    )


def _mesh(record: Any, component: Any) -> Mesh:
    labels, unit = list(record.axis_labels), record.grid_unit_SI
    spacing, first = list(record.grid_spacing), list(record.grid_global_offset)
    if record.data_order == "F":  # the standard: attributes in the order of a Fortran array
        labels, spacing, first = labels[::-1], spacing[::-1], first[::-1]
    fits = len(labels) == len(spacing) == len(first) == len(component.shape)
    cartesian = record.geometry == io.Geometry.cartesian
    return Mesh(
        labels=tuple(labels) if fits and cartesian else (),
        spacing_m=tuple(unit * n for n in spacing),
        first_m=tuple(unit * n for n in first),
        position=tuple(component.position) if "position" in component.attributes else (),
    )


# ---------------------------------------------------------------- as Billow reads it


def differences(expected: Iterator[tuple[int, Told]], reader: StreamReader) -> Iterator[str]:
    """What a reader says otherwise than it was told, iteration by iteration, to the end."""
    for number, wanted in expected:
        arrival = _next(reader)
        if arrival is None or arrival.iteration != number:
            got = "end of stream" if arrival is None else f"iteration {arrival.iteration}"
            yield f"expected iteration {number}, got {got}"
            return
        frames = arrival.read(arrival.boxes, arrival.offers())
        arrival.release()
        for words in of_iteration(wanted, frames, arrival.boxes):
            yield f"iteration {number}: {words}"
    more = _next(reader)
    if more is not None:
        yield f"unexpected iteration {more.iteration}"
    elif reader.state() is not StreamState.ENDED:
        yield f"unexpected final state: {reader.state().value}"


def _next(reader: StreamReader) -> Any:
    while (arrival := reader.poll()) is None:
        if reader.state() in (StreamState.ENDED, StreamState.PRODUCER_LOST):
            return None
        time.sleep(0.002)
    return arrival


def of_iteration(expected: Told, frames: Sequence[Any], boxes: Sequence[Box]) -> Iterator[str]:
    """What differs in one iteration; `frames`: all records of all boxes."""
    dropped = [frame for frame in frames if not isinstance(frame, Frame)]
    if dropped or not frames:
        yield dropped[0].reason if dropped else "no box"
        return
    yield from _differs(
        "time", (frames[0].time_s, frames[0].dt_s), (expected.time_s, expected.dt_s)
    )
    yield from _differs("components", set(frames[0].arrays), set(expected.components))
    parts = {kind: parts_of(columns, boxes) for kind, columns in expected.patches.items()}
    for name in frames[0].arrays.keys() & expected.components.keys():
        wanted, unit = expected.components[name], frames[0].units[name]
        yield from _differs(f"{name}, unitSI", unit.si, wanted.si)
        yield from _differs(f"{name}, unitDimension", unit.dimension, wanted.dimension)
        yield from _differs(f"{name}, timeOffset", unit.time_offset, wanted.time_offset)
        yield from _differs(f"{name}, macroWeighted", unit.macro_weighted, wanted.macro_weighted)
        power = wanted.weighting_power
        yield from _differs(f"{name}, weightingPower", unit.weighting_power, power)
        arrays = [frame.arrays[name] for frame in frames]
        if wanted.mesh is None:
            shares = of_particles(wanted.array, arrays, parts.get(name.split("/")[0]))
        else:
            shares = of_mesh(wanted.array, arrays, wanted.mesh, boxes)
        for box, array, share in zip(boxes, arrays, shares, strict=True):
            yield from _unlike(f"{name} of box {box.index}", array, share)


def parts_of(columns: Mapping[str, Array], boxes: Sequence[Box]) -> list[slice] | None:
    """The particles of each box by the patches; None if these are of other boxes."""
    if not {"numParticles", "numParticlesOffset", "offset/x", "extent/x"} <= columns.keys():
        return None
    axes = [a for a in AXES if f"offset/{a}" in columns]
    spans = [
        np.stack([columns[f"{what}/{a}"] for a in axes], axis=1).astype(int).tolist()
        for what in ("offset", "extent")
    ]
    place = {(*o, *e): i for i, (o, e) in enumerate(zip(*spans, strict=True))}
    rows = [place.get((*box.offset, *box.extent)) for box in boxes]
    if None in rows or len(place) != len(boxes):
        return None
    starts = [int(columns["numParticlesOffset"][row]) for row in rows]
    return [
        slice(s, s + int(columns["numParticles"][row])) for s, row in zip(starts, rows, strict=True)
    ]


def of_particles(whole: Array, got: Sequence[Array], parts: list[slice] | None) -> list[Array]:
    """What each box should have; without patches any cut will do, if the pieces are the whole."""
    if parts is None or parts[-1].stop > len(whole):
        ends = np.cumsum([len(array) for array in got])
        parts = [slice(int(e) - len(a), int(e)) for e, a in zip(ends, got, strict=True)]
        if ends[-1] != len(whole):
            parts[-1] = slice(0, len(whole))  # some are missing: that is a difference
    return [whole[part] for part in parts]


def of_mesh(whole: Array, got: Sequence[Array], mesh: Mesh, boxes: Sequence[Box]) -> list[Array]:
    """What each box should have: its part of a mesh that the boxes cover, else its row or all."""
    if mesh.on_grid and len(mesh.labels) == len(boxes[0].offset):
        whole = whole.transpose(mesh.turn)
        ends = np.max([np.add(box.offset, box.extent) for box in boxes], axis=0) - mesh.corner
        if ends.tolist() == list(whole.shape[::-1]):
            cuts = [np.subtract(box.offset, mesh.corner)[::-1].tolist() for box in boxes]
            return [
                whole[tuple(slice(s, s + n) for s, n in zip(cut, box.extent[::-1], strict=True))]
                for cut, box in zip(cuts, boxes, strict=True)
            ]
    if len(whole) == len(boxes) and got[0].shape == whole.shape[1:]:
        return list(whole)
    return [whole] * len(boxes)


def _differs(what: str, got: Any, wanted: Any) -> Iterator[str]:
    if got != wanted:
        yield f"{what}: expected {wanted}, got {got}"


def _unlike(what: str, got: Array, wanted: Array) -> Iterator[str]:
    if got.dtype != wanted.dtype or got.shape != wanted.shape:
        yield f"{what}: expected {wanted.shape} {wanted.dtype}, got {got.shape} {got.dtype}"
    elif got.tobytes() != wanted.tobytes():
        yield f"{what}: {np.count_nonzero(got != wanted)} of {got.size} numbers differ"


# ---------------------------------------------------------------- the command


def series_in(path: Path) -> Iterator[Path]:
    """A series, or all that lie in a folder and the folders below it."""
    if not path.is_dir() or (path / "md.idx").exists():
        yield path
        return
    inside = sorted(path.iterdir())
    files = [file for file in inside if re.search(r"\.(bp[45]?|h5|json)$", file.name)]
    numbers: dict[tuple[str, str], list[str]] = {}
    for file in files:
        if named := re.fullmatch(r"(.*?_)(\d+)([._].*)", file.name):
            numbers.setdefault((named[1], named[3]), []).append(named[2])
        else:
            yield file
    for (head, tail), digits in numbers.items():  # simData_000800.bp5, ... -> simData_%06T.bp5
        padded = any(d.startswith("0") and len(d) > 1 for d in digits)
        yield path / f"{head}%{f'0{len(digits[0])}' if padded else ''}T{tail}"
    for folder in inside:
        if folder.is_dir() and folder not in files:
            yield from series_in(folder)


def compare(path: Path) -> tuple[int, list[str]]:
    """How many iterations a series has, and what differs."""
    numbers: list[int] = []

    def expected() -> Iterator[tuple[int, Told]]:
        for number, one in read_by_openpmd_api(path):
            numbers.append(number)
            yield number, one

    reader = streams.open_reader(detect_engine(path), path, name="b", deadline_s=0.0, follow=False)
    try:
        found = list(differences(expected(), reader))
        return len(numbers), found
    finally:
        reader.close()


def main(paths: Sequence[str]) -> int:
    """Compare all series; 1 if one differs."""
    bad = 0
    for path in (series for given in paths for series in series_in(Path(given))):
        try:
            count, found = compare(path)
        except BillowError as e:
            count, found = 0, [str(e)]
        bad += bool(found)
        print(f"{path}: {count} iterations, " + (f"{len(found)} DIFFER" if found else "identical"))
        for words in found[:10]:
            print(f"    {words}")
    return bool(bad)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
