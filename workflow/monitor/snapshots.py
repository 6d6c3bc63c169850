"""Save what a reader has made of a journal, so that the next one need not start from the top.

A snapshot holds the reader's state and the journal offsets that it covers. It is only a cache: one
that is damaged, from another Billow version or undone by a rollback is ignored. Run folders are
untrusted, so only plain values, arrays and the listed classes are restored.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import time
import zlib
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO, Generic, Protocol, TypeVar

import numpy as np

from workflow.state.journal import Event
from workflow.state.journal_reader import JournalTail
from workflow.state.rollback_marks import RollbackMarks
from workflow.types import Array

log = logging.getLogger(__name__)

SEQUENCES: dict[str, Callable[[list[Any]], Any]] = {"list": list, "tuple": tuple, "set": set}


class ReaderState(Protocol):
    """What a reader has made of a journal."""

    def withdraw(self, event: Event) -> None:
        """Subtract an event of an iteration that a resumed run reads again."""


State = TypeVar("State", bound=ReaderState)


class SnapshotFormat(Generic[State]):
    """Saves and loads objects of type `root`, whose parts are instances of `classes`."""

    def __init__(self, root: type[State], classes: Sequence[type]) -> None:
        self._root = root
        self._classes = {kind.__name__: kind for kind in classes}

    def save(self, file: Path, state: State, tail: JournalTail) -> int:
        """Write a snapshot atomically and return its size in bytes. Raise OSError on failure."""
        arrays: list[Array] = []
        head = {
            "code": self._code,
            "places": tail.places(),
            "known": self._plain(state, arrays),
            "arrays": [(values.dtype.str, len(values)) for values in arrays],
        }
        torn = file.with_name(f".{file.name}.{os.getpid()}")
        try:
            with torn.open("xb") as out:
                out.write(json.dumps(head).encode("ascii") + b"\n")
                for values in arrays:
                    values.tofile(out)
                size = out.tell()
            torn.replace(file)
        finally:
            torn.unlink(missing_ok=True)
        return size

    def load(self, file: Path, folder: Path, tail: JournalTail) -> State | None:
        """Return the saved state and advance a new `tail` past it, or None if it is unusable."""
        try:
            with file.open("rb") as data:
                head = json.loads(data.readline())
                if head["code"] != self._code:
                    return None
                arrays = [_array(data, np.dtype(kind), int(n)) for kind, n in head["arrays"]]
            state = self._restored(head["known"], arrays, folder)
            if isinstance(state, self._root) and tail.go_on(head["places"], state.withdraw):
                return state
        except FileNotFoundError:
            return None
        except Exception as e:  # an untrusted file may contain anything
            log.warning("Ignoring the cache %s: %s", file, e)
        return None

    @cached_property
    def _code(self) -> int:
        """The format version: a checksum of the classes' source, and of the notes' time zone."""
        kinds = [*self._classes.values(), SnapshotFormat, JournalTail, RollbackMarks]
        files = sorted({str(sys.modules[kind.__module__].__file__) for kind in kinds})
        source = b"".join(Path(file).read_bytes() for file in files)
        return zlib.crc32(source + repr((time.tzname, time.timezone)).encode())

    def _plain(self, value: Any, arrays: list[Array]) -> Any:
        """Encode a value for JSON. Objects become [kind, ...]; arrays are appended to `arrays`."""
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, np.ndarray | array):
            arrays.append(np.asarray(value))
            return ["doubles" if isinstance(value, array) else "array", len(arrays) - 1]
        if isinstance(value, Path):
            return ["folder"]
        if isinstance(value, dict):
            pairs = [[self._plain(k, arrays), self._plain(v, arrays)] for k, v in value.items()]
            return ["Counter" if isinstance(value, Counter) else "dict", *pairs]
        if isinstance(value, deque):
            return ["deque", value.maxlen, *(self._plain(item, arrays) for item in value)]
        kind = type(value).__name__
        if kind in SEQUENCES:
            return [kind, *(self._plain(item, arrays) for item in value)]
        if self._classes.get(kind) is not type(value):
            raise TypeError(f"The state contains a {type(value)}, which cannot be cached.")
        return [kind, {name: self._plain(item, arrays) for name, item in vars(value).items()}]

    def _restored(self, plain: Any, arrays: Sequence[Array], folder: Path) -> Any:
        """Decode a value encoded by `_plain`."""
        if not isinstance(plain, list):
            return plain
        kind, *rest = plain

        def inner(item: Any) -> Any:
            return self._restored(item, arrays, folder)

        if kind == "array":
            return arrays[rest[0]]
        if kind == "doubles":
            return array("d", arrays[rest[0]].tobytes())
        if kind == "folder":
            return folder
        if kind in self._classes:
            made: object = object.__new__(self._classes[kind])
            vars(made).update({name: inner(item) for name, item in rest[0].items()})
            return made
        if kind in ("dict", "Counter"):
            pairs = {inner(key): inner(value) for key, value in rest}
            return Counter(pairs) if kind == "Counter" else pairs
        if kind == "deque":
            return deque(map(inner, rest[1:]), maxlen=rest[0])
        return SEQUENCES[kind]([*map(inner, rest)])


def _array(file: BinaryIO, kind: np.dtype[Any], count: int) -> Array:
    values: Array = np.fromfile(file, kind, count)
    if kind.kind not in "fi" or len(values) != count:
        raise ValueError("an array is truncated or has an invalid type")
    return values
