"""NumPy's .npy files, and the tensors in PyTorch's .pt files."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path

import numpy as np

from workflow.data.types import Array
from workflow.streams.layouts.store import NUMERIC, ArrayInfo, FileStore

ONLY_ARRAY = "data"  # the name of an array that is a whole file


class MappedStore(FileStore):
    """Arrays without attributes, which are mapped into memory."""

    def __init__(self, arrays: Mapping[str, Array]) -> None:
        super().__init__()
        self._arrays = arrays

    def names(self) -> Collection[str]:
        return list(self._arrays)

    def _describe(self, name: str) -> ArrayInfo | None:
        array = self._arrays.get(name)
        if array is None or array.dtype.kind not in NUMERIC:
            return None
        return ArrayInfo(shape=array.shape, dtype=array.dtype)

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        return np.array(self._arrays[name][where], order="C")

    def close(self) -> None:
        self._arrays = {}


class NpyStore(MappedStore):
    """The array "data", or one array per member of a structured type."""

    def __init__(self, path: Path) -> None:
        mapped = np.load(path, mmap_mode="r", allow_pickle=False)
        members = {key: mapped[key] for key in mapped.dtype.names or ()}
        super().__init__(members or {ONLY_ARRAY: mapped})


class TensorStore(MappedStore):
    """The tensor "data", or those of nested dicts and lists, such as "train/0/u"."""

    def __init__(self, path: Path) -> None:
        from workflow.streams.layouts.tensor_files import read_tensors

        tensors = read_tensors(path)
        super().__init__({name or ONLY_ARRAY: array for name, array in tensors.items()})
