"""Zarr groups and arrays of format 2 or 3, with xarray's conventions."""

from __future__ import annotations

import base64
import warnings
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np
import zarr

from workflow.data.types import Array
from workflow.streams.layouts.decoding import PACKING
from workflow.streams.layouts.npy_store import ONLY_ARRAY
from workflow.streams.layouts.store import (
    NUMERIC,
    ArrayInfo,
    FileStore,
    as_attribute,
    uniform_chunks,
    warn_once,
)

DIMENSIONS = "_ARRAY_DIMENSIONS"


class ZarrStore(FileStore):
    """The arrays below a folder."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._nodes: dict[str, Any]
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about other files in the folder, and string types
            try:  # consolidated metadata is stale while a store grows
                root = zarr.open_group(path, mode="r", use_consolidated=False)
                self._nodes = {"": root, **dict(root.members(max_depth=None))}
            except ValueError, FileNotFoundError:
                array = zarr.open_array(path, mode="r")
                self._nodes = {"": array, ONLY_ARRAY: array}

    def names(self) -> Collection[str]:
        return [name for name in self._nodes if name]

    def _describe(self, name: str) -> ArrayInfo | None:
        node = self._nodes.get(name)
        if not isinstance(node, zarr.Array) or node.dtype.kind not in NUMERIC:
            return None
        given: Any = getattr(node.metadata, "dimension_names", None) or node.attrs.get(DIMENSIONS)
        labels = tuple(str(label or "") for label in given or ())
        folder = name[: name.rfind("/") + 1]
        return ArrayInfo(
            shape=node.shape,
            dtype=node.dtype,
            dimensions=labels if len(labels) == node.ndim else (),
            scales=tuple(folder + d if d and folder + d in self._nodes else "" for d in labels),
            chunks=node.chunks,
        )

    def attributes_of(self, owner: str) -> dict[str, Any]:
        if (node := self._nodes.get(owner)) is None:
            return {}
        given = dict(node.attrs)
        by_xarray = given.pop(DIMENSIONS, None) is not None
        is_packed = not given.keys().isdisjoint(PACKING)
        if by_xarray and (node.fill_value or is_packed):  # otherwise zero is only a default
            given.setdefault("_FillValue", node.fill_value)
        if isinstance(fill := given.get("_FillValue"), str) and len(fill) == 12:
            given["_FillValue"] = np.frombuffer(base64.b64decode(fill), "<f8")
        found = {key: as_attribute(value) for key, value in given.items()}
        return {key: value for key, value in found.items() if value is not None}

    def texts(self, name: str) -> Array | None:
        node = self._nodes[name]
        return np.asarray(node[...]) if isinstance(node, zarr.Array) else None

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        node = self._nodes[name]
        values = np.asarray(node[where])
        if node.ndim < 2:
            return values
        chunks, fill = node.shards or node.chunks, node.fill_value or 0
        if np.any(self.attributes_of(name).get("_FillValue") == fill):
            return values  # the decoder marks them as invalid
        absent = np.zeros(values.shape, bool)
        for corner, cells in uniform_chunks(values, where, chunks, fill):
            index = tuple(at // n for at, n in zip(corner, chunks, strict=True))
            file = self._path / node.path / node.metadata.encode_chunk_key(index)
            absent[cells] = not file.exists()
        if not absent.any():
            return values
        warn_once(
            str(self._path),
            f"chunks of '{name}' are absent, so their cells are invalid. Zarr also omits chunks "
            f"that hold only {fill}; to keep those, write with write_empty_chunks",
        )
        if "_Unsigned" in self.attributes_of(name):
            raise ValueError("a part of it was never written, and it has no fill value")
        return np.where(absent, np.nan, values)

    def close(self) -> None:
        self._nodes = {}
