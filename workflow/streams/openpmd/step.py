"""The interface to an engine's open step, with helpers for attributes and block coverage.

A mesh may be only partly written (refined patches, absorbing layers, ranks without data). Engines
leave the rest of the read buffer untouched, so readers must detect and fill the gaps.
"""

from __future__ import annotations

import json
import logging
import re
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from itertools import starmap
from typing import Any, Protocol

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError, StreamError
from workflow.streams.openpmd.schema import GROUPS, JSON_SUFFIX
from workflow.system.warning_spool import ONCE, sends_warnings

log = logging.getLogger(__name__)
DOOR = "/door"  # this variable marks an empty step that only admits readers
UNFORWARDED: deque[str] = deque(maxlen=1000)  # see take_warnings

Span = tuple[tuple[int, ...], tuple[int, ...]]  # start, count


class StreamStep(Protocol):
    """Engine-independent access to an open step. All names are full paths."""

    def variables(self) -> Collection[str]:
        """Return the names of the numeric variables in this step."""
        ...

    def attributes(self) -> Collection[str]: ...
    def attribute(self, name: str) -> Any:
        """Return a string, string list or array of shape () or (n,); None if absent."""
        ...

    def shape(self, variable: str) -> tuple[int, ...]: ...
    def itemsize(self, variable: str) -> int:
        """Return the element size in bytes."""
        ...

    def spans(self, variable: str) -> list[Span]:
        """Return (start, count) of every block, or an empty list if unknown."""
        ...

    def writers(self, variable: str) -> list[int]:
        """Return the rank that wrote each block, or an empty list if unknown."""
        ...

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        """Read several selections in one transfer.

        Args:
            wanted: (variable, (start, count)) pairs, in elements per axis.

        Returns:
            One array of shape `count` per selection, in order.

        Raises:
            DataError: A variable is missing or unreadable.
            StreamBroken: The producer died during the transfer.
        """
        ...


class ListedStep:
    """Part of a `StreamStep` whose attributes are in memory, and whose ranks are unknown."""

    _attributes: Mapping[str, Any]

    def attributes(self) -> Collection[str]:
        return self._attributes.keys()

    def attribute(self, name: str) -> Any:
        return self._attributes.get(name)

    def writers(self, variable: str) -> list[int]:
        return []


class StreamWarnings:
    """Logs each warning about a stream only once."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._logged: set[str] = set()

    def warn(self, key: str, text: str, *, iteration: int | None = None) -> None:
        """Log `text` unless a warning with the same key was already logged."""
        if key in self._logged:
            return
        self._logged.add(key)
        where = "" if iteration is None else f", iteration {iteration}"
        message = f"{self._stream}{where}: {text}{ONCE}"
        log.warning("%s", message)
        if not sends_warnings():  # as on a host that does not see the run folder
            UNFORWARDED.append(message)


def take_warnings() -> list[str]:
    """Return this process's new stream warnings, to be shown by the process that has the screen."""
    return [UNFORWARDED.popleft() for _ in range(len(UNFORWARDED))]


def list_iterations(step: StreamStep, *, name: str) -> list[tuple[int, str]]:
    """Return the openPMD number (not the step number) and base path of each iteration."""
    if DOOR in step.variables():
        return []
    if step.attribute("/openPMD") is None:
        known = ", ".join(sorted(step.variables())[:5]) or "no variables"
        raise DataError(
            f"{name} is not openPMD data: it has no root attribute /openPMD (found {known}). Give "
            "the path of an openPMD series, as written by PIConGPU or openPMD-api."
        )
    head, tail = _base_path(step)
    if step.attribute("/iterationEncoding") == "variableBased":
        return [(_snapshot(step, head, name), head)]
    return _named_iterations(step, head, tail)


def _base_path(step: StreamStep) -> tuple[str, str]:
    """Return the path before and after the iteration number, e.g. ("/data/", "/")."""
    path = step.attribute("/basePath")
    if not isinstance(path, str) or not path.strip("/"):
        path = "/data/%T/"
    head, _, tail = (part.strip("/") for part in path.partition("%T"))
    return f"/{head}/" if head else "/", f"/{tail}/" if tail else "/"


def _snapshot(step: StreamStep, head: str, name: str) -> int:
    """Return the number of a variable-based iteration."""
    for place in (head + "snapshot", head + "iteration"):
        value = step.attribute(place)
        if value is None and place in step.variables():
            shape = step.shape(place)
            value = step.fetch([(place, ((0,) * len(shape), shape))])[0]
        if value is not None:
            return _count(np.asarray(value).ravel()[:1], place, name)
    raise DataError(
        f"{name}: the iteration number is missing: there is no attribute or variable "
        f"{head}snapshot. Check that the series was written completely."
    )


def _count(value: Array, place: str, name: str) -> int:
    whole = value.dtype.kind in "iu" or (value.dtype.kind == "f" and np.all(value == value // 1))
    if value.size != 1 or not whole:
        raise DataError(f"{name}: {place} must be an iteration number, got {value.tolist()}.")
    return int(value[0])


def _named_iterations(step: StreamStep, head: str, tail: str) -> list[tuple[int, str]]:
    """Find iteration numbers in variable paths, falling back to attributes."""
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
    """Return whether the group table assigns a path to this step, or None if unknown.

    openPMD-api records the step in which each group was last written. A path without an entry
    inherits its parent's.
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
    """Read an attribute, preferring the JSON copy of a string list."""
    twin = step.attribute(name + JSON_SUFFIX)
    if twin is None:
        return step.attribute(name)
    try:
        return json.loads(twin)
    except (TypeError, ValueError) as e:
        raise DataError(f"{name}{JSON_SUFFIX} must be a JSON list, got {twin!r}.") from e


def as_number(value: Any, otherwise: float, *, name: str = "attribute") -> float:
    """Convert an attribute to a float (`otherwise` if absent). Raise DataError on text."""
    if value is None:
        return otherwise
    flat = np.asarray(value).ravel()
    if not flat.size:
        return otherwise
    if flat.dtype.kind not in "iufb":
        raise DataError(f"{name} must be a number, got {flat[0]!r}.")
    return float(flat[0])


def as_vector(value: Any, *, name: str = "attribute") -> Array:
    """Convert an attribute to floats of shape (n,), empty if absent. Raise DataError on text."""
    if value is None:
        return np.zeros(0)
    flat = np.asarray(value).ravel()
    if flat.dtype.kind not in "iufb":
        raise DataError(f"{name} must be numeric, got {flat[:3].tolist()}.")
    return flat.astype(float)


def read_software(step: StreamStep | None, stream: str) -> tuple[str, str]:
    """Return the name and version of the software that wrote a step."""
    if step is None:
        raise StreamError(f"{stream}: no iteration is held; call this between poll and release.")
    found = [step.attribute(name) for name in ("/software", "/softwareVersion")]
    return str(found[0] or "unknown"), str(found[1] or "")


def path_of(value: Any, otherwise: str) -> str:
    """Normalise a meshesPath or particlesPath value, e.g. to "fields/"."""
    return str(value).strip("/") + "/" if isinstance(value, str) and value.strip("/") else otherwise


def is_covered(start: Sequence[int], count: Sequence[int], blocks: Sequence[Span]) -> bool:
    """Return whether the blocks cover every element of the selection (start, count)."""
    if (tuple(start), tuple(count)) in blocks:
        return True
    inside = _shared(start, count, blocks)
    # Block edges cut the selection into a few regions, each fully covered or not at all.
    edges = [np.union1d([0, size], inside[..., i]) for i, size in enumerate(count)]
    places = [np.searchsorted(edge, inside[..., i]).tolist() for i, edge in enumerate(edges)]
    seen = np.zeros([len(edge) - 1 for edge in edges], bool)
    for block in zip(*places, strict=True):
        seen[tuple(starmap(slice, block))] = True
    return bool(seen.all())


def fill_unwritten(name: str, shape: Sequence[int], dtype: np.dtype[Any]) -> Array:
    """Return a NaN-filled array, or raise DataError if the dtype has no NaN."""
    if dtype.kind not in "fc":
        raise DataError(f"{name}: some of its elements were never written")
    return np.full(shape, np.nan, dtype)


def copy_blocks(found: Array, whole: Array, start: Sequence[int], blocks: Sequence[Span]) -> None:
    """Copy the regions covered by blocks from `found` to `whole`; both begin at `start`."""
    for low, high in _shared(start, found.shape, blocks):
        inside = tuple(map(slice, low, high))
        whole[inside] = found[inside]


def _shared(start: Sequence[int], count: Sequence[int], blocks: Sequence[Span]) -> Array:
    """Return the corners (blocks, 2, axes) of the overlaps with a selection, relative to it."""
    corners = np.array(blocks, np.int64).reshape(len(blocks), 2, len(start)).cumsum(axis=1)
    corners = np.clip(corners - start, 0, count)
    return np.asarray(corners[(corners[:, 0] < corners[:, 1]).all(axis=1)])
