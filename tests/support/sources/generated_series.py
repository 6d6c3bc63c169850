"""openPMD series that hypothesis makes up, and what it takes to write them.

A `Made` is the truth: what was written, in the words in which openPMD-api's reading is told, too.
`write_by_openpmd_api` writes it as that library does, `written_by_adios2.py` with bare ADIOS2.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
from hypothesis import strategies as st

from benchmarks.streaming.against_openpmd_api import Component, Mesh, Told
from workflow.data.types import LENGTH

ENCODINGS = ("variable_based", "group_based", "file_based")
# names that mean something elsewhere in openPMD must not confuse anybody here
NAMES = ("E", "e", "e_all", "B", "value", "shape", "position", "fields", "data", "0", "rho_json")
PARTS = ("", "x", "y", "z", "r", "value", "x_Re", "7")  # "": a scalar record
RECORDS = ("position", "positionOffset", "momentum", "weighting", "id", "value", "particles")
DTYPES = ("f4", "f8", "i4", "u8", "i8", "u4", "i2", "u1", "i1", "u2", "c8", "c16")
ITERATIONS = (0, 1, 2, 10, 50, 999, 2**24 + 1, 2**40)
FOLDERS = (("fields", "particles"), ("meshes", "species"), ("a", "ab"))
ODD = {  # attributes of the root and of iterations that mean nothing to anybody
    "comment": "",
    "author": 'Åsa "the" Ångström\nand others',
    "note_json": "not JSON {",
    "boundary": ["periodic", "open, or not", ""],
    "one": ["alone"],
    "cells": np.array([3, 4, 5], np.uint32),
    "value": np.int64(-(2**62)),
    "single": np.float32(0.1),
}


@dataclass(frozen=True, kw_only=True)
class Made:
    """A series, and how it is cut and told."""

    encoding: str
    folders: tuple[str, str]  # of meshes and of particles
    boxes: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]  # offset, extent: x, y(, z)
    iterations: dict[int, Told]
    counts: dict[tuple[int, str], list[int]]  # of iteration and species: particles in each box
    constants: dict[str, np.generic]  # components without a variable
    fortran: frozenset[str]  # meshes that tell their axes in the order of Fortran
    patches: str  # "right", "none" or "wrong"
    attributes: dict[str, Any]

    @property
    def solid(self) -> bool:
        """Whether every iteration, and every species in it, has a variable: constants are not."""
        starts = {n: [""] for n in self.iterations}
        for number, kind in self.counts:
            starts[number].append(f"{kind}/")
        return all(
            any(c.startswith(start) and c not in self.constants for c in told.components)
            for n, told in self.iterations.items()
            for start in starts[n]
        )

    def blocks(self, number: int, name: str) -> list[tuple[tuple[int, ...], np.ndarray]]:
        """Start and values of what each box writes of a component."""
        told = self.iterations[number].components[name]
        whole, mesh = told.array, told.mesh
        if mesh is None:
            ends = np.cumsum(self.counts[number, name.split("/")[0]]).tolist()
            return [((s,), whole[s:e]) for s, e in zip([0, *ends], ends, strict=False)]
        if not mesh.on_grid:
            return [((0,) * whole.ndim, whole)]
        cut = []
        for offset, extent in self.boxes:
            low = np.subtract(offset, mesh.corner)
            axes = ["xyz".index(label) for label in mesh.labels]
            start, count = (tuple(int(n[i]) for i in axes) for n in (low, extent))
            part = tuple(slice(s, s + n) for s, n in zip(start, count, strict=True))
            cut.append((start, whole[part]))
        return cut

    def patch_columns(self, number: int, species: str) -> dict[str, np.ndarray]:
        """As they are written: wrong ones have a particle too many in each patch."""
        columns = patches(self.boxes, self.counts[number, species])
        columns["numParticles"] += np.uint64(self.patches == "wrong")
        return columns


def patches(boxes, counts) -> dict[str, np.ndarray]:
    """Right particle patches."""
    columns = {"numParticles": counts, "numParticlesOffset": [0, *np.cumsum(counts)][:-1]}
    for i, axis in enumerate("xyz"[: len(boxes[0][0])]):
        columns[f"offset/{axis}"] = [offset[i] for offset, _ in boxes]
        columns[f"extent/{axis}"] = [extent[i] for _, extent in boxes]
    return {name: np.array(column, np.uint64) for name, column in columns.items()}


# ---------------------------------------------------------------- making one up


def values(rng, dtype, shape):
    """Any numbers of a type, with zeros of both signs, infinities and such as are no number."""
    if dtype.kind in "iu":
        ends = np.iinfo(dtype)
        return rng.integers(ends.min, ends.max, shape, dtype, endpoint=True)
    some = rng.standard_normal(shape) * 10.0 ** rng.integers(-30, 30, shape)
    some = np.where(rng.random(shape) < 0.1, rng.choice([0.0, -0.0, np.nan, np.inf], shape), some)
    return (
        (some + 1j * rng.random(shape)).astype(dtype) if dtype.kind == "c" else some.astype(dtype)
    )


def unique(choices, most, least=0):
    return st.lists(st.sampled_from(choices), min_size=least, max_size=most, unique=True)


@st.composite
def grids(draw):
    """Boxes that tile a range of a grid along one axis, and the cells [m]."""
    dimensions = draw(st.integers(1, 3))
    corner = draw(st.tuples(*[st.sampled_from([0, 0, 3])] * dimensions))
    shape = draw(st.tuples(*[st.integers(1, 5)] * dimensions))
    along = draw(st.integers(0, dimensions - 1))
    inner = draw(st.sets(st.integers(1, 4), max_size=2))
    edges = [0, *sorted(n for n in inner if n < shape[along]), shape[along]]
    boxes = []
    for low, high in pairwise(edges):
        offset, extent = list(corner), list(shape)
        offset[along], extent[along] = corner[along] + low, high - low
        boxes.append((tuple(offset), tuple(extent)))
    cells = draw(st.tuples(*[st.sampled_from([9.25e-8, 9.5e-8, 1.0, 0.25])] * dimensions))
    return tuple(boxes), corner, shape, cells


@st.composite
def records(draw, names, dtypes):
    """Components of some records: everything of them but their numbers, which stays the same."""
    made = {}
    for name in names:
        parts = draw(unique(PARTS, 3, 1))
        of_record = {
            "dimension": LENGTH
            if "position" in name  # openPMD-api knows better than to write anything else
            else draw(st.tuples(*[st.sampled_from([0.0, 1.0, -3.0, 0.5])] * 7)),
            "time_offset": draw(st.sampled_from([0.0, 0.5, -0.5])),
            "macro_weighted": draw(st.booleans()),
            "weighting_power": draw(st.sampled_from([0.0, 1.0, 0.5])),
        }
        for part in [""] if "" in parts else parts:
            made[f"{name}/{part}".rstrip("/")] = Component(
                array=np.zeros(0, draw(st.sampled_from(dtypes))),
                si=draw(st.sampled_from([1.0, 9.5e12, 8.9e-20, -1.5, 0.1, 5e-324])),
                **of_record,
            )
    return made


@st.composite
def lattices(draw, corner, shape, cells):
    """How a mesh is stored: its shape, and where it lies; some lie on no cartesian grid."""
    if draw(st.integers(0, 5)) == 0:
        lost = Mesh(labels=(), spacing_m=(0.5, 0.25), first_m=(0.0, 0.0), position=(0.0, 0.0))
        return draw(st.tuples(*[st.integers(1, 4)] * 3)), lost
    turn = draw(st.permutations(range(len(shape))))
    mesh = Mesh(
        labels=tuple("xyz"[i] for i in turn),
        spacing_m=tuple(cells[i] for i in turn),
        first_m=tuple(corner[i] * cells[i] for i in turn),
        position=draw(st.tuples(*[st.sampled_from([0.0, 0.5, 0.25])] * len(shape))),
    )
    return tuple(shape[i] for i in turn), mesh


@st.composite
def series(draw, encodings=ENCODINGS, dtypes=DTYPES):
    """A whole series: some meshes, some species, some iterations in any order."""
    boxes, corner, shape, cells = draw(grids())
    names = draw(unique(NAMES, 4))
    meshes = names[: draw(st.integers(0, len(names)))]
    places = {name: draw(lattices(corner, shape, cells)) for name in meshes}
    fields = draw(records(meshes, dtypes))
    species = {
        kind: draw(records([f"{kind}/{r}" for r in draw(unique(RECORDS, 3, 1))], dtypes))
        for kind in names[len(meshes) :]
    }
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    every = {name: c for some in (fields, *species.values()) for name, c in some.items()}
    constants = {
        name: values(rng, c.array.dtype, (1,))[0]
        for name, c in every.items()
        if draw(st.integers(0, 3)) == 0
    }

    def filled(name, size):
        if name in constants:
            return np.full(size, constants[name])
        return values(rng, every[name].array.dtype, size)

    encoding, told_patches = (
        draw(st.sampled_from(encodings)),
        draw(st.sampled_from(["right", "right", "none", "wrong"])),
    )
    numbers = draw(unique(ITERATIONS, 4, 1))
    iterations, counts, unit_s = {}, {}, draw(st.sampled_from([1.0, 1.79e-16]))
    for number in sorted(numbers) if encoding == "file_based" else numbers:
        components = {}
        for name, of_mesh in fields.items():
            size, mesh = places[name.split("/")[0]]
            components[name] = replace(
                of_mesh,
                array=filled(name, size),
                mesh=mesh,
                macro_weighted=False,
                weighting_power=0.0,
            )
        for kind, of_kind in species.items():
            if draw(st.integers(0, 4)) == 0:
                continue  # it is not there in this iteration
            many = st.integers(0, 5 * draw(st.sampled_from([0, 1, 1, 1])))
            counts[number, kind] = [draw(many) for _ in boxes]
            for name, particles in of_kind.items():
                size = (sum(counts[number, kind]),)
                components[name] = replace(particles, array=filled(name, size))
        iterations[number] = Told(
            time_s=number * unit_s,
            dt_s=draw(st.sampled_from([1.0, 0.5])) * unit_s,
            components=components,
            patches={k: patches(boxes, c) for (n, k), c in counts.items() if n == number}
            if told_patches == "right"
            else {},
        )
    return Made(
        encoding=encoding,
        folders=draw(st.sampled_from(FOLDERS)),
        boxes=boxes,
        iterations=iterations,
        counts=counts,
        constants=constants,
        fortran=frozenset(name for name in meshes if draw(st.booleans())),
        patches=told_patches,
        attributes={name: ODD[name] for name in draw(unique(sorted(ODD), 3))},
    )


# ---------------------------------------------------------------- openPMD-api writes it


def write_by_openpmd_api(made: Made, path, parameters: Mapping[str, str] | None = None) -> None:
    """`path` ends with .bp5, .bp4, .sst, .h5 or .json, and %T if a file is an iteration."""
    import openpmd_api as io

    settings = {"adios2": {"engine": {"parameters": dict(parameters or {})}}}
    if made.encoding != "file_based":
        settings["iteration_encoding"] = made.encoding
    written = io.Series(str(path), io.Access.create_linear, json.dumps(settings))
    written.set_meshes_path(made.folders[0])
    written.set_particles_path(made.folders[1])
    for name, value in made.attributes.items():
        written.set_attribute(name, value)
    for number, told in made.iterations.items():
        iteration = written.snapshots()[number]
        unit_s = 1.0 if told.dt_s >= 0.5 else 1.79e-16
        iteration.time, iteration.dt = float(number), told.dt_s / unit_s
        iteration.time_unit_SI = unit_s
        for name, value in made.attributes.items():
            iteration.set_attribute(name, value)
        for name in told.components:
            _write_component(io, made, iteration, number, name)
        for kind in [k for n, k in made.counts if n == number and made.patches != "none"]:
            for name, column in made.patch_columns(number, kind).items():
                record, _, axis = name.partition("/")
                out = iteration.particles[kind].particle_patches[record]
                out = out[axis or io.Mesh_Record_Component.SCALAR]
                out.reset_dataset(io.Dataset(column.dtype, [len(column)]))
                for i, value in enumerate(column):
                    out.store(i, np.array(value))
        iteration.close()
    written.close()


def _write_component(io, made, iteration, number, name):
    told, parts = made.iterations[number].components[name], name.split("/")
    if told.mesh is None:
        record, parts = iteration.particles[parts[0]][parts[1]], parts[1:]
        record.set_attribute("macroWeighted", np.uint32(told.macro_weighted))
        record.set_attribute("weightingPower", told.weighting_power)
    else:
        record = iteration.meshes[parts[0]]
    out = record[parts[1] if len(parts) > 1 else io.Mesh_Record_Component.SCALAR]
    if told.mesh is not None:
        turn = -1 if parts[0] in made.fortran else 1
        record.data_order = "F" if parts[0] in made.fortran else "C"
        record.geometry = io.Geometry.cartesian if told.mesh.on_grid else io.Geometry.thetaMode
        record.axis_labels = list((told.mesh.labels or ("r", "z"))[::turn])
        record.grid_spacing = list(told.mesh.spacing_m[::turn])
        record.grid_global_offset = list(told.mesh.first_m[::turn])
        record.grid_unit_SI = 1.0
        out.position = list(told.mesh.position)
    record.unit_dimension = {io.Unit_Dimension(i): p for i, p in enumerate(told.dimension)}
    record.time_offset = told.time_offset
    out.unit_SI = told.si
    out.reset_dataset(io.Dataset(told.array.dtype, list(told.array.shape)))
    if name in made.constants:
        out.make_constant(made.constants[name])
        return
    for start, block in made.blocks(number, name):
        if block.size:
            out.store_chunk(np.ascontiguousarray(block), list(start), list(block.shape))
