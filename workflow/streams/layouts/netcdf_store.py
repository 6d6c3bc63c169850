"""NetCDF files in the classic formats, including CDF-5, through netCDF4."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

import netCDF4
import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.layouts.netcdf_size import required_bytes
from workflow.streams.layouts.store import NUMERIC, ArrayInfo, FileStore, as_attribute


class NetcdfStore(FileStore):
    """The variables of a file, as they are stored."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._file: Any = netCDF4.Dataset(path)
        self._file.set_auto_maskandscale(False)
        self._variables = self._file.variables
        records = sum(len(d) for d in self._file.dimensions.values() if d.isunlimited())
        with path.open("rb") as file:
            needed = required_bytes(file, records)
        if (size := path.stat().st_size) < needed:  # the library would return zeros
            self.close()
            raise DataError(f"it is truncated: it has {size} of {needed} bytes")

    def names(self) -> Collection[str]:
        return list(self._variables)

    def _describe(self, name: str) -> ArrayInfo | None:
        variable = self._variables.get(name)
        if variable is None or variable.dtype.kind not in NUMERIC:
            return None
        return ArrayInfo(
            shape=tuple(variable.shape),
            dtype=variable.dtype,
            dimensions=variable.dimensions,
            scales=tuple(d if d in self._variables else "" for d in variable.dimensions),
            unlimited=tuple(d.isunlimited() for d in variable.get_dims()),
        )

    def attributes_of(self, owner: str) -> dict[str, Any]:
        node: Any = self._variables.get(owner) if owner else self._file
        found = {
            k: as_attribute(node.getncattr(k)) for k in (() if node is None else node.ncattrs())
        }
        if owner and node is not None and node.dtype.itemsize > 1 and "_Unsigned" not in found:
            default = netCDF4.default_fillvals[node.dtype.str[1:]]
            found.setdefault("_FillValue", as_attribute(default))
        return {key: value for key, value in found.items() if value is not None}

    def texts(self, name: str) -> Array:
        return np.asarray(self._variables[name][...])

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        array: Array = self._variables[name][where or ...]
        return array

    def close(self) -> None:
        self._file.close()
