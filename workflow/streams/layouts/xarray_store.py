"""Files that a plug-in of xarray opens, such as GRIB through cfgrib."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np
import xarray

from workflow.streams.files.libraries import xarray_engine
from workflow.streams.layouts.store import NUMERIC, ArrayInfo, FileStore, as_attribute
from workflow.types import Array


class XarrayStore(FileStore):
    """The variables of a file, without decoding. Each grid of a mixed GRIB file is a group."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        engine = xarray_engine(path)
        with warnings.catch_warnings(action="ignore"):  # about future defaults
            if engine == "cfgrib":
                self._groups = _open_grib(path)
            else:
                self._groups = {"": xarray.open_dataset(path, engine=engine, decode_cf=False)}
        self._variables = {
            f"{folder}{name}": variable
            for folder, group in self._groups.items()
            for name, variable in group.variables.items()
        }

    def names(self) -> Collection[str]:
        return list(self._variables)

    def _describe(self, name: str) -> ArrayInfo | None:
        variable = self._variables.get(name)
        if variable is None or variable.dtype.kind not in NUMERIC:
            return None
        folder = next((folder for folder in self._groups if name.startswith(folder)), "")
        dimensions = tuple(map(str, variable.dims))
        return ArrayInfo(
            shape=variable.shape,
            dtype=variable.dtype,
            dimensions=dimensions,
            scales=tuple(folder + d if folder + d in self._variables else "" for d in dimensions),
        )

    def attributes_of(self, owner: str) -> dict[str, Any]:
        node = self._variables.get(owner) if owner else next(iter(self._groups.values()))
        attributes = {} if node is None else node.attrs
        own = (key for key in attributes if not str(key).startswith("GRIB_"))  # of the encoding
        found = {str(key): as_attribute(attributes[key]) for key in own}
        return {key: value for key, value in found.items() if value is not None}

    def texts(self, name: str) -> Array:
        return np.asarray(self._variables[name].values)

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        return np.array(self._variables[name][where].values)

    def close(self) -> None:
        for group in self._groups.values():
            group.close()


def _open_grib(path: Path) -> dict[str, Any]:
    import cfgrib

    # Write no index beside the data, and skip no message.
    options: dict[str, Any] = {"indexpath": "", "errors": "raise"}
    try:
        return {"": xarray.open_dataset(path, engine="cfgrib", decode_cf=False, **options)}
    except cfgrib.DatasetBuildError:
        pass
    groups = {}
    counts = Counter[str]()
    for group in cfgrib.open_datasets(str(path), backend_kwargs=options, decode_cf=False):
        levels = (variable.attrs.get("GRIB_typeOfLevel") for variable in group.variables.values())
        level = next(filter(None, levels), "other")
        groups[f"{level}{'_' * counts[level]}/"] = group
        counts[level] += 1
    return groups
