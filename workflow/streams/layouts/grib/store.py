"""GRIB files through cfgrib, with each field once and all fields at the same times."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections.abc import Collection, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import xarray
from cfgrib.xarray_store import raw_open_datasets

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.migrations.grib_names import datasets_by_prefix
from workflow.streams.layouts.grib.quantities import UNDEFINED, quantities
from workflow.streams.layouts.store import warn_once
from workflow.streams.layouts.xarray_store import Variables, XarrayStore, variables_of

START, STEP, VALID = "time", "step", "valid_time"  # in seconds, hours and seconds
SPECTRAL = "holds spherical harmonics. Transform them to a grid, such as with `cdo sp2gp`"


class GribStore(XarrayStore):
    """A field is named "<kind of level>/<kind of step>/<name>", such as "surface/accum/tp".

    Quantities that ecCodes gives one name end with the codes in which they differ.

    Raises:
        ConfigError: All fields are spherical harmonics.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        index = tempfile.mkdtemp()  # none is written beside the data
        self._remove_index = weakref.finalize(self, shutil.rmtree, index, ignore_errors=True)
        self._options = {"indexpath": f"{index}/{{short_hash}}", "errors": "raise"}
        self._first_variant: dict[str, str] = {}  # of the fields that share a name
        fields = self._open_fields(START, STEP)
        if _follow_valid_time(fields.values()):
            fields = self._open_fields(VALID)
        self._absent: dict[str, dict[str, Array]] = {name: {} for name in fields}
        for axis in (START, STEP, VALID):
            self._align(fields, axis)
        super().__init__(_with_shared_coordinates(fields), xarray.Dataset())

    def _datasets(self, times: tuple[str, ...]) -> Iterator[tuple[Any, str]]:
        """Yield a dataset for each field, and the ending of its name."""
        for parameter, keys in quantities(self._path, self._options["indexpath"]):
            options = self._options | {
                "time_dims": times,
                "ignore_keys": ["dataType"],
                "filter_by_keys": {"paramId": parameter, **keys},
            }
            ending = "".join(f"_{value}" for value in keys.values() if value != UNDEFINED)
            for dataset in raw_open_datasets(str(self._path), options, decode_cf=False):
                yield dataset, ending

    def _open_fields(self, *times: str) -> dict[str, Any]:
        fields = {}
        for dataset, ending in self._datasets(times):
            key = next(key for key in dataset if "GRIB_paramId" in dataset[key].attrs)
            field = dataset.set_coords([other for other in dataset if other != key])[key]
            name = f"{field.attrs.get('GRIB_typeOfLevel', 'other')}/{field.GRIB_stepType}/{key}"
            self._first_variant.setdefault(name, name + ending)
            name += ending
            while name in fields:
                name += f"_{field.GRIB_paramId}_on_{field.GRIB_numberOfPoints}"
            fields[name] = field
        spectral = [name for name, field in fields.items() if field.GRIB_gridType == "sh"]
        if len(spectral) == len(fields):
            raise ConfigError(f"{self._path} {SPECTRAL}.")
        for name in spectral:
            warn_once(name, f"it is left out, since it {SPECTRAL}.")
            del fields[name]
        return fields

    def _align(self, fields: dict[str, Any], axis: str) -> None:
        """Give all times to the fields that lack less than half of them."""
        own = {name: field[axis].values for name, field in fields.items() if axis in field.dims}
        times = np.unique(np.concatenate([*own.values()] or [[]]))
        for name, known in own.items():
            if len(known) < len(times) < 2 * len(known) - 1:
                self._absent[name][axis] = ~np.isin(times, known)
                field = fields[name].isel({axis: np.searchsorted(known, times) % len(known)})
                field = field.assign_coords({axis: (axis, times, field[axis].attrs)})
                if axis != VALID:
                    field[VALID] = field[VALID].copy(data=field[START] + 3600 * field[STEP])
                fields[name] = field

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        name = self._current(name)
        values = super()._read(name, where)
        for axis, is_absent in self._absent.get(name, {}).items():
            place = self._find(name)[0].dims.index(axis)
            np.moveaxis(values, place, 0)[is_absent[where[place]]] = np.nan
        return values

    def _current(self, name: str) -> str:
        return name if name in self._variables else self._first_variant.get(name, name)

    def _find(self, name: str) -> tuple[Any, tuple[str, ...]]:
        name = self._current(name)
        is_current = name in self._variables or name.count("/") > 1
        return super()._find(name) if is_current else self._by_stored_name.get(name, (None, ()))

    @cached_property
    def _by_stored_name(self) -> Variables:
        found: Variables = {}
        for prefix, dataset in datasets_by_prefix(self._path, self._options):
            found |= variables_of(dataset, prefix)
        return {
            name: one for name, one in found.items() if one[0].attrs.get("GRIB_gridType") != "sh"
        }

    def close(self) -> None:
        self._remove_index()


def _follow_valid_time(fields: Collection[Any]) -> bool:
    """Return whether the fields are of different forecasts, and each has a time only once."""
    timed = [field for field in fields if field[VALID].ndim] or fields
    starts = {field[START].values.tobytes() for field in timed}
    steps = {None if STEP in field.dims else float(field[STEP]) for field in timed}
    is_unique = all(np.unique(field[VALID]).size == field[VALID].size for field in timed)
    return is_unique and max(len(starts), len(steps)) > 1


def _with_shared_coordinates(fields: dict[str, Any]) -> Variables:
    """Give each coordinate's plain name to its longest version, and among those to the latest."""
    versions = [pair for field in fields.values() for pair in field.coords.variables.items()]
    versions.sort(key=lambda pair: (pair[1].size, pair[1].values.max()))
    shared = {key: one for key, one in versions if one.ndim or key in (START, STEP, VALID)}
    found: Variables = {
        key: (one, tuple(axis if axis in shared else "" for axis in one.dims))
        for key, one in shared.items()
    }
    for name, field in fields.items():
        scales = dict.fromkeys(field.dims, "")
        for axis in field.indexes:
            scales[axis] = axis if shared[axis].equals(field[axis].variable) else f"{name}.{axis}"
            found[scales[axis]] = field[axis].variable, (scales[axis],)
        found[name] = field.variable, tuple(scales.values())
    return found
