"""A per-step index that saves Billow's readers most metadata queries.

Without it, a reader queries every shape and attribute and transfers the particle patches in every
step, although little changes. Billow's writers add two attributes that list the changed attributes,
all shapes, and the values of small variables. Other readers can ignore them; other writers' streams
have no index.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.streams.openpmd.labels import LABEL
from workflow.streams.openpmd.schema import GROUPS, PATCHES, RANK_TABLE, GlobalArray

CHANGED = "__billow_changed"  # names of the attributes that changed since the previous step
INDEX = "__billow_index"  # step, hash of names, count of small values; all shapes; small values
# As JSON. openPMD's rank table needs the type char, which the bindings of ADIOS2 2.13 cannot write.
HOSTS = "__billow_hosts"
HEAD = 3
PASSING = {"time", "dt", "iteration", "snapshot", "shape", LABEL}  # may change in every step
MOST = 2_000_000  # maximum number of small values in an index


Shape = tuple[int, ...]


def is_small(name: str, dtype: np.dtype[Any]) -> bool:
    """Return whether a variable's values are stored in the index."""
    return dtype.kind in "iu" and (f"/{PATCHES}/" in name or name == RANK_TABLE)


def encode_changed(names: Iterable[str]) -> str:
    """Join attribute names into one string."""
    return "\n".join(sorted(names))


def has_holes(array: GlobalArray) -> bool:
    """Return whether any elements are unwritten. Steps with such arrays get no index."""
    return sum(block.size for _, block in array.blocks) < math.prod(array.shape)


def build_index(step: int, variables: Mapping[str, GlobalArray]) -> Array:
    """Return the index of a step as int64 of shape (n,)."""
    names = sorted(variables)
    shapes = [n for name in names for n in variables[name].shape]
    small = [
        np.concatenate([block.ravel() for _, block in variables[name].blocks]).astype(np.int64)
        for name in names
        if is_small(name, variables[name].dtype)
    ]
    size = sum(values.size for values in small)
    if size > MOST:
        small, size = [], 0
    return np.concatenate([np.array([step, hash_names(names), size, *shapes], np.int64), *small])


def hash_names(names: Collection[str]) -> int:
    """Return the CRC-32 of sorted variable names."""
    return zlib.crc32("\n".join(names).encode())


class IndexCache:
    """Metadata that a reader carries over from the previous step."""

    def __init__(self) -> None:
        self._step: int | None = None
        self._had_attributes = False  # in that step, of one of Billow's writers
        self.attribute_values: dict[str, Any] = {}  # cached attributes; None if absent
        self.names: set[str] = set()  # all attribute names, filled on first use
        self._types: dict[str, np.dtype[Any]] = {}  # of the variables, by sorted name
        self._axes: dict[str, int] = {}
        self._small: dict[str, np.dtype[Any]] = {}
        self.mark = -1  # hash of the variable names
        self._groups: list[str] = []  # groups in the previous step
        self.alike = False  # attributes match the previous step's, except for sizes and times

    def turn(self, step: int, changed: str | None) -> None:
        """Advance to a step, invalidating the changed attributes, or all if those are unknown."""
        # A late reader may begin with a step that only admits readers, and has no attributes.
        follows_known_step = self._had_attributes and step - 1 == self._step
        self._had_attributes = changed is not None
        if changed is None or not follows_known_step:
            self.attribute_values.clear()
            self.names.clear()
            self.alike, self._groups = False, []
        else:
            names = changed.split("\n")
            for name in names:
                self.attribute_values.pop(name, None)
            if self.names:
                self.names.update(names)
            groups = [name for name in names if name.startswith(GROUPS)]
            sizes = {name.rpartition("/")[2] for name in names if not name.startswith(GROUPS)}
            self.alike = groups == self._groups and sizes <= PASSING
            self._groups = groups
        self._step = step

    def learn(self, types: Mapping[str, np.dtype[Any]], shapes: Mapping[str, Shape]) -> None:
        """Store the dtypes and dimensions reported by the engine."""
        self._types = {name: types[name] for name in sorted(types)}
        self._axes = {name: len(shapes[name]) for name in self._types}
        self._small = {name: dtype for name, dtype in self._types.items() if is_small(name, dtype)}
        self.mark = hash_names(self._types)

    def itemsize(self, variable: str) -> int:
        """Return a variable's element size in bytes."""
        return self._types[variable].itemsize

    def read(self, index: Array | None) -> tuple[dict[str, Shape], dict[str, Array]] | None:
        """Decode an index into shapes and small values; return None if it is absent or stale."""
        if index is None or index[0] != self._step or index[1] != self.mark:
            return None
        numbers, at, shapes = index.tolist(), HEAD, {}
        for name, axes in self._axes.items():
            shapes[name] = tuple(numbers[at : at + axes])
            at += axes
        small = {}
        for name, dtype in self._small.items() if numbers[2] else ():
            size = math.prod(shapes[name])
            small[name] = index[at : at + size].astype(dtype).reshape(shapes[name])
            at += size
        return shapes, small
