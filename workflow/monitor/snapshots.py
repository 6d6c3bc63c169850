"""Encode what a reader has made of a journal, so that the next one need not start from the top.

A snapshot file has up to three parts, so that a reader without charts can stop after the second:

    header     a line of JSON: the format's version, and the journal offsets that are covered
    overview   a section: a line of JSON, followed by the bytes of its arrays
    charts     another section, if the page wrote the snapshot

A snapshot is only a cache: one that is damaged, from another Billow version or undone by a rollback
is ignored. Run folders are untrusted, so only plain values, arrays and listed classes are restored.
"""

from __future__ import annotations

import json
import sys
import time
import zlib
from array import array
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np

from workflow.data.types import Array
from workflow.state.journal_reader import JournalTail
from workflow.state.rollback_marks import RollbackMarks

VERSION = 2  # of the file's layout; each section also has a checksum of its classes
SEQUENCES: dict[str, Callable[[list[Any]], Any]] = {"list": list, "tuple": tuple, "set": set}


class OtherVersion(Exception):
    """The snapshot was written by another version of Billow."""


def write_header(file: BinaryIO, tail: JournalTail) -> None:
    """Begin a snapshot of the events that `tail` has returned."""
    _write_line(file, {"version": VERSION, "places": tail.places()})


def read_header(file: BinaryIO) -> Mapping[str, Any]:
    """Return the position for `JournalTail.go_on`, or raise OtherVersion."""
    header = json.loads(file.readline())
    if header.get("version") != VERSION:
        raise OtherVersion
    return dict(header["places"])


class SectionFormat[State]:
    """Writes and reads an object of type `root`, whose parts are instances of `classes`."""

    def __init__(self, root: type[State], classes: Sequence[type]) -> None:
        self.root: Final = root
        self._classes = {kind.__name__: kind for kind in (root, *classes)}

    def write(self, file: BinaryIO, state: object, shared: Sequence[object] = ()) -> None:
        """Append a section. Objects in `shared` are stored elsewhere, and only referred to."""
        encoder = _Encoder(self._classes, shared)
        encoded = encoder.encode(state)
        arrays = [(values.dtype.str, len(values)) for values in encoder.arrays]
        _write_line(file, {"code": self._code, "state": encoded, "arrays": arrays})
        for values in encoder.arrays:
            values.tofile(file)

    def read(self, file: BinaryIO, folder: Path, shared: Sequence[object] = ()) -> State:
        """Read the next section.

        Args:
            file: The snapshot.
            folder: The run folder, which replaces all paths.
            shared: The restored versions of the objects that `write` was given.

        Raises:
            OtherVersion: The classes have changed. Damage can raise any other exception.
        """
        head = json.loads(file.readline())
        if head["code"] != self._code:
            raise OtherVersion
        arrays = [_read_array(file, np.dtype(kind), int(n)) for kind, n in head["arrays"]]
        state = _Decoder(self._classes, shared, arrays, folder).decode(head["state"])
        if not isinstance(state, self.root):
            raise ValueError(f"it holds no {self.root.__name__}")
        return state

    @cached_property
    def _code(self) -> int:
        """A checksum of the classes' source, and of the notes' time zone."""
        kinds = [*self._classes.values(), SectionFormat, JournalTail, RollbackMarks]
        files = sorted({str(sys.modules[kind.__module__].__file__) for kind in kinds})
        source = b"".join(Path(file).read_bytes() for file in files)
        return zlib.crc32(source + repr((time.tzname, time.timezone)).encode())


class _Encoder:
    """Encodes values for JSON. Objects become [kind, ...], and arrays are collected separately."""

    def __init__(self, classes: Mapping[str, type], shared: Sequence[object]) -> None:
        self._classes = classes
        self._shared = {id(item): index for index, item in enumerate(shared)}
        self.arrays: list[Array] = []

    def encode(self, value: Any) -> Any:
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if id(value) in self._shared:
            return ["shared", self._shared[id(value)]]
        if isinstance(value, np.ndarray | array):
            self.arrays.append(np.asarray(value))
            return ["doubles" if isinstance(value, array) else "array", len(self.arrays) - 1]
        if isinstance(value, Path):
            return ["folder"]
        if isinstance(value, dict):
            pairs = [[self.encode(key), self.encode(item)] for key, item in value.items()]
            return ["Counter" if isinstance(value, Counter) else "dict", *pairs]
        if isinstance(value, range):
            return ["range", value.start, value.stop, value.step]
        if isinstance(value, deque):
            return ["deque", value.maxlen, *map(self.encode, value)]
        kind = type(value).__name__
        if kind in SEQUENCES:
            return [kind, *map(self.encode, value)]
        if self._classes.get(kind) is not type(value):
            raise TypeError(f"The state contains a {type(value)}, which cannot be cached.")
        return [kind, {name: self.encode(item) for name, item in vars(value).items()}]


@dataclass(frozen=True)
class _Decoder:
    """Reverses `_Encoder`."""

    classes: Mapping[str, type]
    shared: Sequence[object]
    arrays: Sequence[Array]
    folder: Path

    def decode(self, encoded: Any) -> Any:
        if not isinstance(encoded, list):
            return encoded
        kind, *rest = encoded
        if kind == "shared":
            return self.shared[rest[0]]
        if kind == "array":
            return self.arrays[rest[0]]
        if kind == "doubles":
            return array("d", self.arrays[rest[0]].tobytes())
        if kind == "folder":
            return self.folder
        if kind in self.classes:
            instance: object = object.__new__(self.classes[kind])
            vars(instance).update({name: self.decode(item) for name, item in rest[0].items()})
            return instance
        if kind in ("dict", "Counter"):
            pairs = {self.decode(key): self.decode(value) for key, value in rest}
            return Counter(pairs) if kind == "Counter" else pairs
        if kind == "range":
            return range(*rest)
        if kind == "deque":
            return deque(map(self.decode, rest[1:]), maxlen=rest[0])
        return SEQUENCES[kind]([*map(self.decode, rest)])


def _write_line(file: BinaryIO, fields: Mapping[str, Any]) -> None:
    file.write(json.dumps(fields).encode("ascii") + b"\n")


def _read_array(file: BinaryIO, kind: np.dtype[Any], count: int) -> Array:
    values: Array = np.fromfile(file, kind, count)
    if kind.kind not in "fi" or len(values) != count:
        raise ValueError("an array is truncated or has an invalid type")
    return values
