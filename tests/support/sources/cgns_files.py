"""Write CGNS files with h5py, by the standard's mapping to HDF5."""

import h5py
import numpy as np

KINDS = {"|i1": "C1", "<i4": "I4", "<f4": "R4", "<f8": "R8"}
ELEMENTS = {2: 3, 3: 5}  # the code of a bar and of a triangle, by their nodes


def _text(text):
    return np.frombuffer(text.encode(), np.int8)


def _data(arrays):
    return {name: ("DataArray_t", np.atleast_1d(values), {}) for name, values in arrays.items()}


def solution(location="Vertex", **arrays):
    where = {"GridLocation": ("GridLocation_t", _text(location), {})}
    return "FlowSolution_t", None, where | _data(arrays)


def mesh_base(points, cells, **solutions):
    """Return a base with one zone of points (n, 2), whose cells count them from 0."""
    cells = np.int32(cells) + 1
    elements = {"ElementRange": ("IndexRange_t", np.int32([1, len(cells)]), {})}
    elements |= _data({"ElementConnectivity": cells.ravel()})
    coordinates = _data({"CoordinateX": points[:, 0], "CoordinateY": points[:, 1]})
    parts = {
        "ZoneType": ("ZoneType_t", _text("Unstructured"), {}),
        "GridCoordinates": ("GridCoordinates_t", None, coordinates),
        "Cells": ("Elements_t", np.int32([ELEMENTS[cells.shape[1]], 0]), elements),
    }
    zone = "Zone_t", np.int32([[len(points)], [len(cells)], [0]]), parts | solutions
    return "CGNSBase_t", np.int32([cells.shape[1] - 1, 2]), {"Zone": zone}


def numbers_base(**numbers):
    return "CGNSBase_t", np.int32([1, 1]), _data(numbers)


def write_cgns(path, **bases):
    version = {"CGNSLibraryVersion": ("CGNSLibraryVersion_t", np.float32([4]), {})}
    with h5py.File(path, "w", track_order=True) as file:
        file[" format"] = _text("IEEE_LITTLE_32\0")
        file[" hdf5version"] = _text("HDF5 Version 1.14".ljust(33, "\0"))
        _fill(file, "HDF5 MotherNode", "Root Node of HDF5 File", None, version | bases)
    return path


def _fill(group, name, label, values, children):
    group.attrs["name"], group.attrs["label"] = np.array(name, "S33"), np.array(label, "S33")
    group.attrs["type"] = np.array("MT" if values is None else KINDS[values.dtype.str], "S3")
    group.attrs["flags"] = np.int32([1])
    if values is not None:
        group[" data"] = values
    for key, child in children.items():
        _fill(group.create_group(key, track_order=True), key, *child)
