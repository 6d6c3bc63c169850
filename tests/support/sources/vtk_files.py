"""Write small files for VTK's readers, and read them back through an inferred layout."""

import numpy as np
import pyvista

from tests.support.sources.array_files import read_all
from workflow.streams.files.series import detect_engine, resolve_source
from workflow.streams.layout_inference.infer import infer_layout

COLUMNS, ROWS = 4, 3  # of the cells of an OpenFOAM case


def wave(points, time):
    return np.sin(points[:, 0] + 0.5 * points[:, 1] - 0.3 * time)


def plane(time, *, on="points", origin=(0, 0, 2)):
    """Return 4 x 3 quadrilaterals in a plane of constant z, with a wave `u`."""
    grid = pyvista.ImageData(dimensions=(5, 4, 1), origin=origin).cast_to_unstructured_grid()
    grid = grid.triangulate() if on == "triangles" else grid
    if on == "cells":
        grid.cell_data["u"] = wave(grid.cell_centers().points, time)
    else:
        grid.point_data["u"] = wave(grid.points, time)
    return grid


def write_pvd(folder, outputs):
    """Write {time: datasets} as a series."""
    lines = []
    for i, (time, parts) in enumerate(outputs.items()):
        for part, dataset in enumerate(parts):
            dataset.save(folder / f"out_{i}_{part}.vtu")
            lines.append(f'<DataSet timestep="{time}" part="{part}" file="out_{i}_{part}.vtu"/>')
    text = f'<VTKFile type="Collection"><Collection>{"".join(lines)}</Collection></VTKFile>'
    (folder / "out.pvd").write_text(text)
    return folder / "out.pvd"


def infer(path):
    return infer_layout(resolve_source(path), detect_engine(path))


def frames_of(path, **options):
    return read_all(path, infer(path).layout.model_dump(), **options)


def edges_of(frame):
    return np.stack([frame.arrays[f"mesh_edges/{end}"] for end in ("source", "target")])


def positions_of(frame):
    return np.stack([a for path, a in sorted(frame.arrays.items()) if "/position/" in path], axis=1)


# ---------------------------------------------------------------- OpenFOAM


def _write(path, kind, body):
    path.parent.mkdir(parents=True, exist_ok=True)
    header = f"FoamFile {{ version 2.0; format ascii; class {kind}; object {path.name}; }}\n"
    path.write_text(f"{header}{body}\n")


def _list(items):
    return f"{len(items)}\n(\n" + "\n".join(map(str, items)) + "\n)"


def _row(values):
    return f"({' '.join(map(str, values))})"


def write_case(case):
    """Write the mesh of a case with one layer of cells, a lid at the top and three walls."""
    _write(case / "system" / "controlDict", "dictionary", "application icoFoam;")
    write_mesh(case, 0, COLUMNS)
    return case


def write_mesh(folder, first, last):
    """Write the columns from `first` to `last`, whose inner sides are processor patches."""
    width = last - first
    points = [(x, y, z) for z in (0, 1) for y in range(ROWS + 1) for x in range(first, last + 1)]
    number = {point: i for i, point in enumerate(points)}
    patches = {name: [] for name in ("inner", "lid", "walls", "sides", "processor")}

    def add(patch, corners, *cells):
        patches[patch].append(([number[corner] for corner in corners], *cells))

    for cell in range(ROWS * width):
        y, x = cell // width, first + cell % width
        left, right = ([(i, y, 0), (i, y + 1, 0), (i, y + 1, 1), (i, y, 1)] for i in (x, x + 1))
        low, high = ([(x, j, 0), (x, j, 1), (x + 1, j, 1), (x + 1, j, 0)] for j in (y, y + 1))
        back, front = ([(x, y, k), (x + 1, y, k), (x + 1, y + 1, k), (x, y + 1, k)] for k in (0, 1))
        at_end = "walls" if last == COLUMNS else "processor"
        add("inner" if x + 1 < last else at_end, right, cell, cell + 1)
        add("inner" if y + 1 < ROWS else "lid", high, cell, cell + width)
        if x == first:
            add("processor" if first else "walls", left[::-1], cell)
        if y == 0:
            add("walls", low[::-1], cell)
        add("sides", back[::-1], cell)
        add("sides", front, cell)
    faces = [face for own in patches.values() for face in own]
    start, entries = len(patches["inner"]), []
    ranks = f"myProcNo {int(first > 0)}; neighbProcNo {int(first == 0)};"
    for name, kind in ("lid", "wall"), ("walls", "wall"), ("sides", "empty"), ("processor",) * 2:
        if count := len(patches[name]):
            extra = ranks if name == "processor" else ""
            entries.append(f"{name} {{ type {kind}; {extra} nFaces {count}; startFace {start}; }}")
            start += count
    mesh = folder / "constant" / "polyMesh"
    _write(mesh / "points", "vectorField", _list([_row(point) for point in points]))
    _write(mesh / "faces", "faceList", _list([f"4{_row(face[0])}" for face in faces]))
    _write(mesh / "owner", "labelList", _list([face[1] for face in faces]))
    _write(mesh / "neighbour", "labelList", _list([face[2] for face in patches["inner"]]))
    _write(mesh / "boundary", "polyBoundaryMesh", _list(entries))


def velocity(centres, time):
    """Return (cells, 3), without a component along z."""
    return np.stack([wave(centres, time), wave(centres, -time), 0 * centres[:, 0]], axis=1)


def write_time(folder, time, first=0, last=COLUMNS):
    """Write U, which is (1, 0, 0) on the lid, and return its file."""
    centres = np.array([(x + 0.5, y + 0.5) for y in range(ROWS) for x in range(first, last)])
    values = _list([_row(row) for row in velocity(centres, time)])
    fixed = "{{ type fixedValue; value uniform ({} 0 0); }}".format
    patches = f"lid {fixed(1)} walls {fixed(0)} sides {{ type empty; }} processor {fixed(0)}"
    body = f"dimensions [0 1 -1 0 0 0 0];\ninternalField nonuniform List<vector> {values};"
    _write(folder / f"{time:g}" / "U", "volVectorField", f"{body}\nboundaryField {{ {patches} }}")
    return folder / f"{time:g}" / "U"
