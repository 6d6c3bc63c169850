"""Files that a plug-in of xarray opens."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.streams.layouts.store import NUMERIC, ArrayInfo, FileStore, as_attribute

Variables = dict[str, tuple[Any, tuple[str, ...]]]  # each with the names of its scales


def variables_of(dataset: Any, folder: str = "") -> Variables:
    return {
        f"{folder}{name}": (one, tuple(f"{folder}{d}" if d in dataset else "" for d in one.dims))
        for name, one in dataset.variables.items()
    }


class XarrayStore(FileStore):
    """Variables without decoding, and the dataset that has the file's attributes."""

    def __init__(self, variables: Variables, root: Any) -> None:
        super().__init__()
        self._variables = variables
        self._root = root

    def names(self) -> Collection[str]:
        return list(self._variables)

    def _find(self, name: str) -> tuple[Any, tuple[str, ...]]:
        return self._variables.get(name, (None, ()))

    def _describe(self, name: str) -> ArrayInfo | None:
        variable, scales = self._find(name)
        if variable is None or variable.dtype.kind not in NUMERIC:
            return None
        axes = tuple(map(str, variable.dims))
        return ArrayInfo(shape=variable.shape, dtype=variable.dtype, dimensions=axes, scales=scales)

    def attributes_of(self, owner: str) -> dict[str, Any]:
        node = self._find(owner)[0] if owner else self._root
        attributes = {} if node is None else node.attrs
        own = (key for key in attributes if not str(key).startswith("GRIB_"))  # of the encoding
        found = {str(key): as_attribute(attributes[key]) for key in own}
        return {key: value for key, value in found.items() if value is not None}

    def texts(self, name: str) -> Array:
        return np.asarray(self._find(name)[0].values)

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        return np.array(self._find(name)[0][where].values)

    def close(self) -> None:
        self._root.close()
