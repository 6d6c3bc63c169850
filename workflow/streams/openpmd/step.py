"""What the openPMD reader asks of an engine's open step, and what a step says at its root.

Whether the blocks that writers put cover a part of an array, and what is elsewhere. Pure.

A mesh may be written in part only: refined patches, absorbing layers, a rank that put nothing. An
engine leaves the rest of a reader's memory as it is.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Collection, Sequence
from typing import Any, Protocol

import numpy as np

from workflow.errors import DataError, StreamError
from workflow.streams.openpmd.schema import GROUPS, JSON_SUFFIX
from workflow.types import Array

log = logging.getLogger(__name__)
DOOR = "/door"  # a step with this variable lets readers in and has no iteration

Span = tuple[tuple[int, ...], tuple[int, ...]]  # start, count


class StreamStep(Protocol):
    """What an engine holds open."""

    def variables(self) -> Collection[str]:
        """Names of the variables of this step that hold numbers."""
        ...

    def attributes(self) -> Collection[str]: ...
    def attribute(self, name: str) -> Any:
        """A string, a list of them, or an array, () or (n,); None if there is none."""
        ...

    def shape(self, variable: str) -> tuple[int, ...]: ...
    def itemsize(self, variable: str) -> int:
        """Bytes of one number."""
        ...

    def spans(self, variable: str) -> list[Span]:
        """Start and count of every block; none if the engine cannot tell."""
        ...

    def writers(self, variable: str) -> list[int]:
        """The rank that wrote each block; none if the engine cannot tell."""
        ...

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        """Transfer parts of variables, all at once. Raises DataError if that is impossible."""
        ...


class StreamWarnings:
    """Warnings about one stream: what is odd in every iteration is said once."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._said: set[str] = set()

    def say(self, about: str, words: str, *, iteration: int | None = None) -> None:
        """Warn, unless `about` was warned of before."""
        if about in self._said:
            return
        self._said.add(about)
        where = "" if iteration is None else f", iteration {iteration}"
        log.warning("%s%s: %s (said once)", self._stream, where, words)


def list_iterations(step: StreamStep, *, name: str) -> list[tuple[int, str]]:
    """Number and base path of every iteration in this step: never the engine's step number."""
    if DOOR in step.variables():
        return []
    if step.attribute("/openPMD") is None:
        known = ", ".join(sorted(step.variables())[:5]) or "no variables"
        raise DataError(
            f"{name}: wanted openPMD data (root attribute /openPMD), got {known}. Give the path "
            "of an openPMD series, as PIConGPU or openPMD-api write it."
        )
    head, tail = _base_path(step)
    if step.attribute("/iterationEncoding") == "variableBased":
        return [(_snapshot(step, head, name), head)]
    return _named_iterations(step, head, tail)


def _base_path(step: StreamStep) -> tuple[str, str]:
    """What stands before and after the iteration's number: "/data/", "/"."""
    path = step.attribute("/basePath")
    if not isinstance(path, str) or not path.strip("/"):
        path = "/data/%T/"
    head, _, tail = (part.strip("/") for part in path.partition("%T"))
    return f"/{head}/" if head else "/", f"/{tail}/" if tail else "/"


def _snapshot(step: StreamStep, head: str, name: str) -> int:
    """The number of a variable-based iteration."""
    for place in (head + "snapshot", head + "iteration"):
        value = step.attribute(place)
        if value is None and place in step.variables():
            shape = step.shape(place)
            value = step.fetch([(place, ((0,) * len(shape), shape))])[0]
        if value is not None:
            return _count(np.asarray(value).ravel()[:1], place, name)
    raise DataError(
        f"{name}: wanted the iteration number in {head}snapshot, got neither an attribute nor a "
        "variable of that name. Was the series written to its end?"
    )


def _count(value: Array, place: str, name: str) -> int:
    whole = value.dtype.kind in "iu" or (value.dtype.kind == "f" and np.all(value == value // 1))
    if value.size != 1 or not whole:
        raise DataError(f"{name}: {place}: wanted an iteration number, got {value.tolist()}.")
    return int(value[0])


def _named_iterations(step: StreamStep, head: str, tail: str) -> list[tuple[int, str]]:
    """Iterations whose number stands in the path: of variables, else of what else tells."""
    named = re.compile(re.escape(head) + r"(\d+)" + re.escape(tail))

    def numbers(paths: Collection[str]) -> dict[int, str]:
        return {int(m[1]): m[0] for path in paths if (m := named.match(path)) is not None}

    found = numbers(step.variables())
    if not found:  # a step of constants only
        root = step.attribute(GROUPS + "/")
        if root is not None:
            marked = [n for n in step.attributes() if n.startswith(GROUPS + head)]
            current = [n for n in marked if np.array_equal(step.attribute(n), root)]
            found = numbers([n[len(GROUPS) :] + "/" for n in current])
        elif (snapshot := step.attribute(head + "snapshot")) is not None:
            found = {int(n): f"{head}{int(n)}{tail}" for n in np.atleast_1d(snapshot)}
        elif step.attribute("/iterationEncoding") == "fileBased":
            found = numbers(step.attributes())
    return sorted(found.items())


def is_marked(step: StreamStep, full: str, base: str) -> bool | None:
    """Whether the group table says that a path is of this step; None: it does not say.

    openPMD-api leaves, for every group, the step in which it was last written; a path that has no
    entry is judged by the group that it lies in.
    """
    root = step.attribute(GROUPS + "/")
    if root is None:
        return None
    path = full
    while len(path) >= len(base.rstrip("/")) and path:
        mark = step.attribute(GROUPS + path)
        if mark is not None:
            return bool(np.array_equal(root, mark))
        path = path.rpartition("/")[0]
    return None


def read_attribute(step: StreamStep, name: str) -> Any:
    """An attribute; a list of strings comes from its JSON twin, where there is one."""
    twin = step.attribute(name + JSON_SUFFIX)
    if twin is None:
        return step.attribute(name)
    try:
        return json.loads(twin)
    except (TypeError, ValueError) as e:
        raise DataError(f"{name}{JSON_SUFFIX}: wanted a list as JSON, got {twin!r}.") from e


def as_number(value: Any, otherwise: float, *, name: str = "attribute") -> float:
    """An attribute as a number, whatever type it was written with. Raises DataError on text."""
    if value is None:
        return otherwise
    flat = np.asarray(value).ravel()
    if not flat.size:
        return otherwise
    if flat.dtype.kind not in "iufb":
        raise DataError(f"{name}: wanted a number, got {flat[0]!r}.")
    return float(flat[0])


def as_vector(value: Any, *, name: str = "attribute") -> Array:
    """An attribute as numbers (n,), n = 0 if there is none. Raises DataError on text."""
    if value is None:
        return np.zeros(0)
    flat = np.asarray(value).ravel()
    if flat.dtype.kind not in "iufb":
        raise DataError(f"{name}: wanted numbers, got {flat[:3].tolist()}.")
    return flat.astype(float)


def read_software(step: StreamStep | None, stream: str) -> tuple[str, str]:
    """Name and version of what wrote the iteration that a reader holds."""
    if step is None:
        raise StreamError(f"{stream}: no iteration is held; ask between poll and release.")
    found = [step.attribute(name) for name in ("/software", "/softwareVersion")]
    return str(found[0] or "unknown"), str(found[1] or "")


def path_of(value: Any, otherwise: str) -> str:
    """Where meshes or particles lie below an iteration: "fields/"."""
    return str(value).strip("/") + "/" if isinstance(value, str) and value.strip("/") else otherwise


def is_covered(start: Sequence[int], count: Sequence[int], blocks: Sequence[Span]) -> bool:
    """Whether every element from `start` on, `count` along each axis, lies in a block."""
    if (tuple(start), tuple(count)) in blocks:
        return True
    inside = _shared(start, count, blocks)
    # blocks end at few places along each axis: what lies between two of these is covered or not
    edges = [
        np.unique([0, size, *(corner[i] for pair in inside for corner in pair)])
        for i, size in enumerate(count)
    ]
    seen = np.zeros([len(edge) - 1 for edge in edges], bool)
    for low, high in inside:
        places = [
            np.searchsorted(edge, (a, b)) for edge, a, b in zip(edges, low, high, strict=True)
        ]
        seen[tuple(slice(a, b) for a, b in places)] = True
    return bool(seen.all())


def fill_unwritten(name: str, shape: Sequence[int], dtype: np.dtype[Any]) -> Array:
    """Numbers that nobody wrote are none; DataError for a type that has no such thing."""
    if dtype.kind not in "fc":
        raise DataError(f"{name}: some of its numbers were never written")
    return np.full(shape, np.nan, dtype)


def copy_blocks(found: Array, whole: Array, start: Sequence[int], blocks: Sequence[Span]) -> None:
    """Copy from one array into another what lies in a block; both begin at `start`."""
    for low, high in _shared(start, found.shape, blocks):
        inside = tuple(map(slice, low, high))
        whole[inside] = found[inside]


def _shared(
    start: Sequence[int], count: Sequence[int], blocks: Sequence[Span]
) -> list[tuple[Array, Array]]:
    """First and last corner, from `start` on, of what each block has of a part; if it has any."""
    corners = [
        (np.maximum(np.subtract(begin, start), 0), np.minimum(np.add(begin, size) - start, count))
        for begin, size in blocks
    ]
    return [(low, high) for low, high in corners if (low < high).all()]
