"""HDF5 and NetCDF-4 files, through h5py."""

from __future__ import annotations

import os
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from workflow.data.fill_values import may_be_fill
from workflow.data.types import Array
from workflow.state.file_times import ChangeWatch
from workflow.streams.files.queue import fingerprint
from workflow.streams.layouts.hdf5_gaps import Gaps, load_filters, open_hdf5
from workflow.streams.layouts.store import NUMERIC, ArrayInfo, FileStore, as_attribute
from workflow.streams.openpmd.step import Span

OPEN_DATASETS = 64  # each has a chunk cache
RETRIES, RETRY_S = 100, 0.1  # of a read that meets a writer between two flushes
BARE_DIMENSION = "This is a netCDF dimension but not a netCDF variable"
INTERNAL = ("DIMENSION_", "REFERENCE_LIST", "CLASS", "NAME", "_Netcdf4", "_NCProperties", "_nc3")


class Hdf5Store(FileStore):
    """The datasets of a file. Each member of a compound type is an array "dataset/member".

    Args:
        growing: A writer may change the file. HDF5 then promises an open reader nothing, since
            compressed chunks move, so the file is reopened after each change.
    """

    def __init__(self, path: Path, *, growing: bool = False) -> None:
        super().__init__()
        self._path = path
        self._growing = growing
        self._watch = ChangeWatch()
        self._file = open_hdf5(path)
        self._gaps: dict[str, Gaps] = {}  # of the open datasets
        self._loaded: set[str] = set()  # datasets whose filters are available
        self._open: dict[str, Any] = {}
        self._flat: dict[str, tuple[int, tuple[int, ...], np.dtype[Any]]] = {}  # without chunks
        self._nested: dict[
            str, tuple[str, str]
        ] = {}  # dataset and member of compound or array types

    def names(self) -> Collection[str]:
        links: list[bytes] = []
        self._file.id.links.visit(links.append)  # unlike `visit`, with every name of an object
        return [link.decode(errors="replace") for link in links]

    def members(self, name: str) -> list[str]:
        """Return the names of the arrays in a dataset of a compound type."""
        node = self._node(name)
        keys = node.dtype.names if isinstance(node, h5py.Dataset) else None
        return [f"{name}/{key}" for key in keys or ()]

    def _node(self, name: str) -> Any:
        if name not in self._open:
            if len(self._open) >= OPEN_DATASETS:
                oldest = next(iter(self._open))
                del self._open[oldest]
                self._gaps.pop(oldest, None)
            try:
                self._open[name] = self._file[name or "/"]
            except KeyError, OSError, RuntimeError:  # also a broken link
                return None
        return self._open[name]

    def _describe(self, name: str) -> ArrayInfo | None:
        owner, member, node = name, "", self._node(name)
        if node is None and name in self.members(name.rpartition("/")[0]):
            owner, _, member = name.rpartition("/")
            node = self._node(owner)
        if not isinstance(node, h5py.Dataset) or node.shape is None:
            return None
        dtype = node.dtype[member] if member else node.dtype
        if dtype.base.kind not in NUMERIC or _is_bare(node):
            return None
        if member or dtype.shape:
            self._nested[name] = owner, member
            return ArrayInfo(shape=node.shape + dtype.shape, dtype=dtype.base)
        plain = not member and dtype.kind == "f" and node.id.get_type() == h5py.h5t.py_create(dtype)
        plain = plain and not node.chunks and node.id.fileno == self._file.id.fileno  # not linked
        if plain and node.id.get_storage_size() and (offset := node.id.get_offset()) is not None:
            self._flat[name] = offset, node.shape, dtype
        labels, scales = _dimensions(node)
        return ArrayInfo(
            shape=node.shape,
            dtype=dtype,
            dimensions=labels,
            scales=scales,
            unlimited=tuple(size is None for size in node.maxshape),
            chunks=node.chunks if node.id.get_create_plist().get_nfilters() else (),
            fill=_chosen_fill(node),
        )

    def attributes_of(self, owner: str) -> dict[str, Any]:
        node, found = self._node(owner), {}
        for key in () if node is None else node.attrs:
            with suppress(OSError, TypeError, ValueError):  # a type that h5py lacks
                if not key.startswith(INTERNAL):
                    found[key] = as_attribute(node.attrs[key])
        fill = _chosen_fill(node) if isinstance(node, h5py.Dataset) else None
        if fill and may_be_fill(fill) and "_Unsigned" not in found:  # others may be a background
            found.setdefault("_FillValue", as_attribute(fill))
        return {key: value for key, value in found.items() if value is not None}

    def texts(self, name: str) -> Array:
        return np.asarray(self._node(name)[...])

    def has_gaps(self, name: str) -> bool:
        return self.info(name) is not None and not self._gaps_of(name).is_allocated

    def stored_share(self, name: str, span: Span) -> float:
        return self._gaps_of(name).stored_share(span)

    def chunk_shape(self, name: str) -> tuple[int, ...]:
        return self._gaps_of(name).chunks or ()

    def blank(self, name: str) -> float:
        info = self.info(name)
        return (info and info.fill) or 0.0

    def _gaps_of(self, name: str) -> Gaps:
        owner, _ = self._nested.get(name, (name, ""))
        if owner not in self._gaps:
            self._gaps[owner] = Gaps(self._node(owner))
        return self._gaps[owner]

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        for _ in range(RETRIES if self._growing else 0):
            try:
                if self._watch.may_have_changed(fingerprint(self._path)):
                    self.close()
                    self._file = open_hdf5(self._path)
                return self._read_once(name, where)
            except OSError, RuntimeError:
                self._watch = ChangeWatch()
                time.sleep(RETRY_S)
        self._growing = False  # the fault is no matter of timing
        return self._read_once(name, where)

    def _read_once(self, name: str, where: tuple[slice, ...]) -> Array:
        if name in self._flat and (found := self._read_flat(name, where)) is not None:
            return found
        owner, member = self._nested.get(name, (name, ""))
        if (node := self._node(owner)) is None:
            raise OSError("it is no longer in the file")
        if owner not in self._loaded:
            load_filters(node)
            self._loaded.add(owner)
        if name in self._nested:
            rows = (node.fields(member) if member else node)[where[: node.ndim]]
            values = np.asarray(rows[(..., *where[node.ndim :])])
        else:
            values = np.asarray(node[where])
        absent = self._gaps_of(name).without_source(where[: node.ndim], values)
        if absent is None:
            return values
        attributes = self.attributes_of(owner)
        if "_FillValue" in attributes and values.dtype.kind in "iu":
            values[absent] = attributes["_FillValue"].flat[0]
            return values
        if "_Unsigned" in attributes:
            raise ValueError("a part of it was never written, and it has no fill value")
        return np.where(absent, np.nan, values)

    def _read_flat(self, name: str, where: tuple[slice, ...]) -> Array | None:
        """Read adjacent values without h5py, which first fills its result with zeros."""
        offset, shape, dtype = self._flat[name]
        first = last = 0
        for part, length in zip(where, shape, strict=True):
            first, last = first * length + part.start, last * length + part.stop - 1
        array = np.empty([part.stop - part.start for part in where], dtype)
        if last - first + 1 != array.size or not array.size:
            return None
        buffer, descriptor = array.reshape(-1).view(np.uint8).data, self._file.id.get_vfd_handle()
        read = os.preadv(descriptor, [buffer], offset + first * dtype.itemsize)
        return array if read == array.nbytes else None

    def close(self) -> None:
        self._open.clear()
        self._gaps.clear()
        self._file.close()


def _chosen_fill(node: Any) -> float | None:
    state = node.id.get_create_plist().fill_value_defined()
    if state != h5py.h5d.FILL_VALUE_USER_DEFINED or node.dtype.kind not in "iuf":
        return None
    fill: float = node.fillvalue.item()
    return fill


def _is_bare(node: Any) -> bool:
    return str(as_attribute(node.attrs.get("NAME", ""))).startswith(BARE_DIMENSION)


def _dimensions(node: Any) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the name of each axis and of its scale."""
    if "DIMENSION_LIST" not in node.attrs and "DIMENSION_LABELS" not in node.attrs:
        is_scale = node.ndim == 1 and node.is_scale
        return ((node.name.rpartition("/")[2],), ()) if is_scale else ((), ())
    labels, scales = [], []
    for axis in node.dims:
        scale = None
        with suppress(OSError, RuntimeError, KeyError, ValueError):  # a dangling reference
            scale = axis[0] if len(axis) else None
        path = str(scale.name or "").lstrip("/") if scale is not None else ""
        labels.append(axis.label or path.rpartition("/")[2])
        scales.append("" if scale is None or _is_bare(scale) else path)
    return tuple(labels), tuple(scales)
