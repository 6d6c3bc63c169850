"""An index of a step, for readers of ours: two attributes that save them most questions.

A reader has to ask the engine for the shape of every variable, for every attribute, and for a
transfer of the particle patches, though little of that differs from step to step. So our writers
say in each step which attributes are new, how many numbers every variable has, and the values of
small ones. Other readers need not know; and streams of other writers have no index.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import numpy as np

from workflow.streams.openpmd.schema import GROUPS, PATCHES, RANK_TABLE, GlobalArray
from workflow.types import Array

CHANGED = "__billow_changed"  # names of attributes: those that are others than in the step before
INDEX = "__billow_index"  # step, names, how many small numbers; all shapes; the small numbers
HEAD = 3
PASSING = {"time", "dt", "iteration", "snapshot", "shape"}  # of an iteration, and of constants
MOST = 10_000  # small numbers in an index


Shape = tuple[int, ...]


def is_small(name: str, dtype: np.dtype[Any]) -> bool:
    """Whether the index has the values of a variable."""
    return dtype.kind in "iu" and (f"/{PATCHES}/" in name or name == RANK_TABLE)


def encode_changed(names: Iterable[str]) -> str:
    """Names of attributes as one text."""
    return "\n".join(sorted(names))


def has_holes(array: GlobalArray) -> bool:
    """Whether some of its numbers are not written: readers must look for them, and get no index."""
    return sum(block.size for _, block in array.blocks) < math.prod(array.shape)


def build_index(step: int, variables: Mapping[str, GlobalArray]) -> Array:
    """The index of a step, int64 (n,)."""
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
    """Of sorted names: others have another one."""
    return zlib.crc32("\n".join(names).encode())


class IndexCache:
    """What a reader still knows of a stream from the step before."""

    def __init__(self) -> None:
        self._step: int | None = None
        self.said: dict[str, Any] = {}  # attributes that were asked for; None: there is none
        self.names: set[str] = set()  # of all attributes, once they were asked for
        self._types: dict[str, np.dtype[Any]] = {}  # of the variables, by sorted name
        self._axes: dict[str, int] = {}
        self.mark = -1  # of their names
        self._groups: list[str] = []  # that the last step has
        self.alike = False  # its attributes to those of the step before, but for sizes and times

    def turn(self, step: int, changed: str | None) -> None:
        """The next step: forget what has changed, or all, if nobody says what has."""
        if changed is None or self._step is None or step != self._step + 1:
            self.said.clear()
            self.names.clear()
            self.alike, self._groups = False, []
        else:
            names = changed.split("\n")
            for name in names:
                self.said.pop(name, None)
            if self.names:
                self.names.update(names)
            groups = [name for name in names if name.startswith(GROUPS)]
            sizes = {name.rpartition("/")[2] for name in names if not name.startswith(GROUPS)}
            self.alike = groups == self._groups and sizes <= PASSING
            self._groups = groups
        self._step = step

    def learn(self, types: Mapping[str, np.dtype[Any]], shapes: Mapping[str, Shape]) -> None:
        """The variables of a step, as the engine knows them."""
        self._types = {name: types[name] for name in sorted(types)}
        self._axes = {name: len(shapes[name]) for name in self._types}
        self.mark = hash_names(self._types)

    def itemsize(self, variable: str) -> int:
        """Bytes of one number of a variable of the last step."""
        return self._types[variable].itemsize

    def read(self, index: Array | None) -> tuple[dict[str, Shape], dict[str, Array]] | None:
        """Shapes of all variables, and the values of small ones; None: the engine must be asked."""
        if index is None or index[0] != self._step or index[1] != self.mark:
            return None
        numbers, at, shapes = index.tolist(), HEAD, {}
        for name, axes in self._axes.items():
            shapes[name] = tuple(numbers[at : at + axes])
            at += axes
        small = {}
        for name, dtype in self._types.items() if numbers[2] else ():
            if is_small(name, dtype):
                size = math.prod(shapes[name])
                small[name] = index[at : at + size].astype(dtype).reshape(shapes[name])
                at += size
        return shapes, small
