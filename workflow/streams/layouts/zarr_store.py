"""Zarr groups and arrays of format 2 or 3, with xarray's conventions."""

from __future__ import annotations

import base64
import glob
import re
import warnings
from collections.abc import Collection
from functools import partial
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
    share_of_chunks,
)
from workflow.streams.openpmd.step import Span

DIMENSIONS = "_ARRAY_DIMENSIONS"
CHUNK_KEY = re.compile(r"(c[./])?\d+([./]\d+)*")


class ZarrStore(FileStore):
    """The arrays below a folder."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._stored: dict[str, Array] = {}  # see `_listed`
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
        return np.asarray(self._nodes[name][where])

    def stored_share(self, name: str, span: Span) -> float:
        """Zarr also omits chunks that hold only the fill value, so `has_gaps` is False."""
        node = self._nodes[name]
        folder = self._path / node.path

        def exists(index: tuple[int, ...]) -> bool:
            return bool((folder / node.metadata.encode_chunk_key(index)).exists())

        return share_of_chunks(span, self.chunk_shape(name), exists, partial(self._listed, name))

    def _listed(self, name: str) -> Array:
        """Return the indices of an array's stored chunks, (chunks, axes)."""
        if name not in self._stored:
            node = self._nodes[name]
            folder = self._path / node.path
            keys = glob.iglob("**", root_dir=folder, recursive=True)
            found = (re.findall(r"\d+", key) for key in keys if CHUNK_KEY.fullmatch(key))
            indices = [[*map(int, index)] for index in found if len(index) == node.ndim]
            self._stored[name] = np.array(indices, np.int64).reshape(-1, node.ndim)
        return self._stored[name]

    def chunk_shape(self, name: str) -> tuple[int, ...]:
        return tuple(self._nodes[name].shards or self._nodes[name].chunks)

    def blank(self, name: str) -> float:
        return float(np.real(self._nodes[name].fill_value or 0)) if self.info(name) else 0.0

    def close(self) -> None:
        self._nodes = {}
