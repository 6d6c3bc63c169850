"""Write simulation output that is not openPMD, and read it back through a layout."""

import warnings
from contextlib import closing

import adios2
import h5py
import numpy as np

from workflow import streams
from workflow.data.tiles import tiled
from workflow.streams.files.series import detect_engine
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.readers.probe import readable_iterations

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # its wheel warns about the size of NumPy's structures
    import netCDF4


def heat(outputs=12, shape=(20, 28), seed=0):
    """Return a smooth field (outputs, *shape) that drifts and decays."""
    phases = np.random.default_rng(seed).uniform(0, 6, len(shape))
    time, *cells = np.indices((outputs, *shape))
    waves = (
        np.sin(5 * x / n + p - 0.3 * time) for x, n, p in zip(cells, shape, phases, strict=True)
    )
    return 300 + 10 * sum(waves) * 0.97**time


def write_hdf5(path, arrays, attributes=None):
    """Attributes are named "owner/key", or "key" for the root."""
    with h5py.File(path, "w") as file:
        for name, values in arrays.items():
            file[name] = values
        for name, value in (attributes or {}).items():
            owner, _, key = name.rpartition("/")
            file[owner or "/"].attrs[key] = value
    return path


def write_cf(path, times, values=None, *, since="hours since 2000-01-01", lat=None, **attributes):
    """Write u(time, lat, lon) with these attributes. By default it varies smoothly."""
    values = heat(len(times), (6, 8)) if values is None else values
    with netCDF4.Dataset(path, "w") as file:
        for name, size in zip(("time", "lat", "lon"), (None, *values.shape[1:]), strict=True):
            file.createDimension(name, size)
        file.createVariable("time", np.asarray(times).dtype, ["time"]).units = since
        file.createVariable("u", values.dtype, ["time", "lat", "lon"]).setncatts(attributes)
        file.set_auto_maskandscale(False)
        if lat is not None:
            file.createVariable("lat", "f8", ["lat"])[:] = lat
        if len(times):
            file["time"][:], file["u"][:] = times, values
    return path


def write_bp(path, steps, attributes=None, engine="BP5"):
    """Write a dict per step. A list is the blocks of a local array."""
    adios = adios2.Adios()
    io = adios.declare_io("imitation")
    io.set_engine(engine)
    with adios2.Stream(io, str(path), "w") as stream:
        for name, value in (attributes or {}).items():
            stream.write_attribute(name, value)
        for step in steps:
            stream.begin_step()
            for name, value in step.items():
                for block in value if isinstance(value, list) else [value]:
                    shape = list(np.shape(block))
                    where = ([], []) if isinstance(value, list) else (shape, [0] * len(shape))
                    stream.write(
                        name, np.array(block, order="C"), *((*where, shape) if shape else ())
                    )
            stream.end_step()
    return path


def read_all(path, layout, tiles=None, **options):
    """Return the frames of all records, and raise the first error."""
    layout, frames, errors = SourceLayout.model_validate(layout), [], []
    reader = streams.open_reader(
        detect_engine(path), path, name="test", follow=False, layout=layout, **options
    )
    with closing(reader):
        for iteration in readable_iterations(reader, errors):
            arrival = tiled(iteration, tiles)
            frames += arrival.read(arrival.boxes, arrival.offers())
            arrival.release()
    if errors:
        raise ValueError(errors[0])
    return frames


VTK_XML = """<?xml version="1.0"?>
<VTKFile type="UnstructuredGrid" version="0.1"><UnstructuredGrid>
<Piece NumberOfPoints="NumberOfNodes" NumberOfCells="NumberOfCells">
<Points><DataArray Name="geometry" /></Points>
<Cells><DataArray Name="connectivity" /><DataArray Name="types" /></Cells>
<PointData><DataArray Name="TIME">step</DataArray><DataArray Name="vtkOriginalPointIds" />
<DataArray Name="vtkGhostType" /><DataArray Name="u" /></PointData>
</Piece></UnstructuredGrid></VTKFile>"""


def write_vtx(path, outputs=12, *, mesh_once=False, empty_rank=False):
    """A stand-in for DOLFINx on two ranks: diffusion on 5 x 6 nodes, with stale ghost values.

    Returns:
        The values (outputs, nodes), positions (nodes, 3) and the set of directed edges.
    """
    rng, nodes = np.random.default_rng(0), np.arange(30).reshape(5, 6)
    corners = [nodes[:-1, :-1], nodes[:-1, 1:], nodes[1:, 1:], nodes[1:, :-1]]
    cells = np.stack(corners, -1).reshape(-1, 4)
    positions = np.stack([nodes % 6, nodes // 6, 0 * nodes], -1).reshape(-1, 3) / 5
    edges = {
        (a, b)
        for a in range(30)
        for b in range(30)
        if abs(a % 6 - b % 6) + abs(a // 6 - b // 6) == 1
    }
    neighbours = np.zeros((30, 30))
    neighbours[tuple(np.transpose(list(edges)))] = 1
    values = [rng.normal(size=30)]
    while len(values) < outputs:
        values.append(
            values[-1] + 0.05 * (neighbours @ values[-1] - neighbours.sum(1) * values[-1])
        )
    parts = [cells[:10], cells[10:]]
    ids = [rng.permutation(np.unique(part)) for part in parts]
    ghosts = [ids[0] >= 15, ids[1] < 15]
    local = [
        np.argsort(own)[np.searchsorted(np.sort(own), c)] for own, c in zip(ids, parts, strict=True)
    ]
    mesh = {
        "geometry": [positions[own] for own in ids],
        "connectivity": [np.insert(part, 0, 4, axis=1) for part in local],
        "types": np.uint32(70),
        "vtkOriginalPointIds": [own[:, None] for own in ids],
        "vtkGhostType": [ghost.astype("u1")[:, None] for ghost in ghosts],
        "NumberOfNodes": np.array([len(own) for own in ids], "u4"),
    }
    steps = [
        {
            **({} if mesh_once and n else mesh),
            **({"vtkOriginalPointIds": ids} if mesh_once and n else {}),  # as DOLFINx does
            "step": 0.25 * n,
            "u": [np.where(g, -999, u[own])[:, None] for own, g in zip(ids, ghosts, strict=True)],
        }
        for n, u in enumerate(values)
    ]
    for step in steps if empty_rank else ():
        step |= {k: [v[0], v[0][:0], v[1]] for k, v in step.items() if isinstance(v, list)}
    write_bp(path, steps, {"vtk.xml": VTK_XML})
    return np.array(values), positions, edges
