"""Read openPMD files in HDF5 with h5py.

openPMD-api leaves out float16 and big-endian datasets, and any record that lacks an attribute.
h5py lists the file as it is, so HDF5 and BP are interpreted by the same rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from workflow.data.types import Array
from workflow.streams.hdf5.contents import ApiContents, Skipped
from workflow.streams.layouts.hdf5_gaps import Gaps, load_filters
from workflow.streams.layouts.store import slices
from workflow.streams.openpmd.schema import RANK_TABLE, parse_rank_table
from workflow.streams.openpmd.step import Span


class H5pyFile:
    """An `OpenFile`. If its writer left it `unclosed`, the last iteration is skipped."""

    def __init__(self, path: Path, *, unclosed: bool) -> None:
        self._unclosed = unclosed
        # A lock would make a simulation fail when it reopens the file.
        self._file: Any = h5py.File(path, "r", locking=False)
        root = self._file.attrs
        if "openPMD" not in root:
            raise ValueError("it has no root attribute openPMD, and no source.layout is given")
        base = _convert(root.get("basePath", "/data/%T/"))
        self._particles = f"/{_convert(root.get('particlesPath', 'particles/'))}"
        head, numbered, tail = base.partition("%T")
        group = self._file.get(head)
        self._waiting: list[tuple[int, str]]  # number and base path of the remaining iterations
        if group is None:
            self._waiting = []
        elif numbered and _convert(root.get("iterationEncoding", "")) != "variableBased":
            self._waiting = sorted((int(n), head + n + tail) for n in group if n.isdecimal())
        else:
            self._waiting = [(int(np.ravel(group.attrs.get("snapshot", 0))[0]), head)]

    def next(self) -> ApiContents | Skipped | None:
        if not self._waiting:
            return None
        number, base = self._waiting.pop(0)
        if self._unclosed and not self._waiting:
            return Skipped(f"iteration {number} may be incomplete: the file was not closed")
        contents = ApiContents(number=number, base=base.rstrip("/") + "/")
        try:
            _collect_attributes(contents, "", self._file)
            _walk(contents, base.rstrip("/"), self._file[base])
            if RANK_TABLE in self._file:
                contents.hosts = parse_rank_table(self._file[RANK_TABLE][()])
        except Exception as e:  # h5py maps damage to many exception types
            return Skipped(f"iteration {number} cannot be read: {e}")
        return contents

    def spans(self, variable: str) -> list[Span]:
        shape = self._file[variable].shape
        return [((0,) * len(shape), shape)]

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        datasets = {name: self._file[name] for name in {name for name, _ in wanted}}
        for dataset in datasets.values():
            load_filters(dataset)
        gaps = {name: Gaps(dataset) for name, dataset in datasets.items()}
        arrays = []
        for name, span in wanted:
            where = slices(span)
            part = _native(np.asarray(datasets[name][where]))
            # Some writers declare particle records or patches, and rely on their zeros.
            is_field = part.dtype.kind in "fc" and self._particles not in name
            if is_field and (absent := gaps[name].within(where, part)) is not None:
                part[absent] = np.nan
            arrays.append(part.reshape(span[1]))
        return arrays

    def release(self) -> None:
        """Do nothing: h5py keeps no iteration open."""

    def close(self) -> None:
        self._file.close()


def _walk(contents: ApiContents, path: str, node: Any) -> None:
    if node is None:
        contents.warnings.append(
            f"{path.removeprefix(contents.base)} is a broken link; it is skipped"
        )
        return
    _collect_attributes(contents, path, node)
    if isinstance(node, h5py.Group):
        for name in node:
            _walk(contents, f"{path}/{name}", node.get(name))
    elif node.dtype.kind in "iufcb" and getattr(node, "shape", None) is not None:
        contents.variables[path], contents.itemsizes[path] = node.shape, node.dtype.itemsize
    else:
        name = path.removeprefix(contents.base)
        contents.warnings.append(f"{name} is not a numeric array ({node.dtype}); it is skipped")


def _collect_attributes(contents: ApiContents, path: str, node: Any) -> None:
    for name in node.attrs:
        try:
            value = _convert(node.attrs[name])
        except (TypeError, ValueError) as e:
            where = f"{path}/{name}".removeprefix(contents.base)
            contents.warnings.append(f"the attribute {where} is skipped: {e}")
        else:
            if value is not None:
                contents.attributes[f"{path}/{name}"] = value


def _convert(value: Any) -> Any:
    """Convert an attribute to a string, a string list or an array; None if it is empty."""
    if isinstance(value, bytes):
        return value.partition(b"\0")[0].decode(errors="replace")
    if isinstance(value, str):
        return str(value)
    if isinstance(value, h5py.Empty) or not np.size(value):
        return None
    array = np.asarray(value)
    if array.dtype.kind in "iufcb":
        return _native(array)
    if all(isinstance(item, str | bytes) for item in array.flat):
        return [_convert(item) for item in array.flat]
    raise TypeError(f"its type {array.dtype} is neither text nor numeric")


def _native(array: Array) -> Array:
    return array.astype(array.dtype.newbyteorder("=").str, copy=False)
