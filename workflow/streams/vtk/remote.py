"""Read VTK's files in a helper process, because its readers print, and abort on some damage."""

from __future__ import annotations

import importlib.util
import itertools
import os
import threading
from collections.abc import Collection
from functools import cache, partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from workflow.data.types import Array
from workflow.errors import BillowError, DataError
from workflow.streams.layouts.formats import missing_package
from workflow.streams.layouts.store import ArrayInfo, FileStore
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.process.service import Service

CALL_S = 600.0
OF_MESH = ("points/", "cells/", "point_data/", "cell_data/")  # begin the names of a mesh's arrays

_alive: WeakValueDictionary[int, Remote] = WeakValueDictionary()
_keys = itertools.count()
_lock = threading.Lock()


class Recipe(NamedTuple):
    """How to make an object, also in a new helper. Arguments may be recipes."""

    key: int
    factory: str
    arguments: tuple[Any, ...]


class VtkService(Service):
    """Holds the objects of its owner's `Remote` instances."""

    def __init__(self) -> None:
        self._objects: dict[int, Any] = {}

    def ask(self, alive: list[int], recipe: Recipe, name: str, arguments: tuple[Any, ...]) -> Any:
        self._objects = {key: self._objects[key] for key in alive if key in self._objects}
        member = getattr(self._made(recipe), name)
        return member(*arguments) if callable(member) else member

    def _made(self, value: Any) -> Any:
        if not isinstance(value, Recipe):
            return value
        if value.key not in self._objects:
            self._objects[value.key] = resolve_name(value.factory)(
                *map(self._made, value.arguments)
            )
        return self._objects[value.key]

    def explain(self, error: Exception) -> BillowError:
        return DataError(str(error) if isinstance(error, BillowError) else repr(error))


@cache
def _helper(pid: int) -> HelperProcess[VtkService]:
    return HelperProcess(VtkService, quiet=True, copy_below_bytes=2**62)


class Remote:
    """An object in this process's helper, made on first use. `where` names it in errors."""

    def __init__(self, where: object, factory: str, *arguments: Any) -> None:
        self._where = where
        self._arguments = arguments  # keeps their objects
        given = (one.recipe if isinstance(one, Remote) else one for one in arguments)
        self.recipe: Recipe = Recipe(next(_keys), factory, tuple(given))
        with _lock:
            _alive[self.recipe.key] = self

    def ask(self, name: str, *arguments: Any) -> Any:
        """Return an attribute, or the result of a method. Raise DataError if that fails."""
        with _lock:
            if _helper(os.getpid()).has_exited():
                _helper(os.getpid()).close()
                _helper.cache_clear()
            helper = _helper(os.getpid())
            try:
                call = [*_alive], self.recipe, name, arguments
                return helper.call(VtkService.ask, *call, timeout_s=CALL_S)
            except (DataError, HelperLost) as e:
                cause = f"VTK has crashed ({e})" if isinstance(e, HelperLost) else str(e)
                raise DataError(f"{self._where} cannot be read: {cause.rstrip('.')}.") from e
            except BaseException:  # its reply would be taken for that of the next call
                helper.close()
                raise


def graph_cache() -> Remote:
    """Return what lets the outputs of one source share their graphs."""
    return Remote("", "builtins:dict")


class RemoteFile(Remote):
    """A `workflow.streams.vtk.files.VtkFile`. Raises ConfigError if PyVista is not installed."""

    def __init__(self, path: Path, decomposed: bool | None = None) -> None:
        if importlib.util.find_spec("pyvista") is None:
            raise missing_package(path, "pyvista")
        super().__init__(path, f"{__package__}.files:VtkFile", path.absolute(), decomposed)
        self.path = path
        self.times: list[float | None] = self.ask("times")
        self.decomposed: bool = self.ask("decomposed")
        self.bases: list[str] = self.ask("bases")


class VtkStore(FileStore):
    """The arrays of one output; see `workflow.streams.vtk.arrays.DatasetArrays`.

    The arrays of a CGNS file are those of its first base, unless their name begins with another.
    """

    def __init__(
        self, file: RemoteFile, time: float | None, graphs: Remote, base: str = ""
    ) -> None:
        super().__init__()
        where = file.ask("name_of", time)
        factory = f"{__package__}.arrays:DatasetArrays"
        self.ask = Remote(where, factory, file, time, graphs, base).ask
        self.bases = [] if base else file.bases
        self._open_base = cache(partial(VtkStore, file, time, graphs))
        self._arrays: dict[str, Any] = {"time": self.ask("array", "time")}  # reads the file now

    def array(self, name: str) -> Array | None:
        """Return a whole array, or None if there is none of this name."""
        if name not in self._arrays:
            store, own = self.locate(name)
            self._arrays[name] = store.ask("array", own)
        return None if self._arrays[name] is None else np.asarray(self._arrays[name])

    def of_base(self, base: str) -> VtkStore:
        """Return the arrays of one of the `bases`, or these for ""."""
        return self._open_base(base) if base else self

    def locate(self, name: str) -> tuple[VtkStore, str]:
        """Return the store of an array's base, and its name there."""
        base, _, rest = name.partition("/")
        return (self.of_base(base), rest) if base in self.bases else (self, name)

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each array that the file itself has, in any of its blocks."""
        found: dict[str, tuple[int, ...]] = self.ask("shapes")
        for base in self.bases[1:]:
            for name, shape in self.of_base(base).shapes().items():
                if name.startswith(OF_MESH):
                    found[f"{base}/{name}"] = shape
        return found

    def unread(self) -> dict[str, str]:
        """Return why the file's other arrays are not offered."""
        stores = map(self.of_base, ["", *self.bases[1:]])
        return {name: why for store in stores for name, why in store.ask("unread").items()}

    def names(self) -> Collection[str]:
        return list(self.ask("names"))

    def _describe(self, name: str) -> ArrayInfo | None:
        array = self.array(name)
        return None if array is None else ArrayInfo(shape=array.shape, dtype=array.dtype)

    def _read(self, name: str, where: tuple[slice, ...]) -> Array:
        return np.array(self._arrays[name][where], order="C")

    def close(self) -> None:
        """Do nothing: the helper drops the dataset once this object is gone."""
