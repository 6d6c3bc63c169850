"""The log of an archive, with one JSON line per iteration.

The line is appended last, in a single write, and commits the iteration. It holds the openPMD
attributes that changed, the small tables (particle patches, hosts) in full, and the iteration's
offset in each array:

    {"iteration": 600, "written_s": 1764..., "attributes": {name: value, ...}, "gone": [name, ...],
     "tables": {variable: value, ...}, "spans": [[[start, count], ...], ...],
     "arrays": {variable: {"array": path, "at": element, "shape": [n], "spans": 0}, ...}}

Numbers keep their type: {"type": "<u8", "shape": [2], "values": [1, 2]}; what JSON cannot carry
(NaN, complex) goes as "hex" instead of "values". Nothing in a log is ever executed or unpickled.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.archive.array import checked_type
from workflow.streams.openpmd.step import Span

LOG = Path("iterations") / "log.jsonl"  # inside an array's folder, where zarr looks for no node
NOTE = Path("iterations") / "billow.writer"
SAFE = re.compile(r"(?!__)[A-Za-z0-9_][A-Za-z0-9_.+\-]*")
READ_BYTES = 1 << 20


@dataclass(frozen=True, kw_only=True)
class VariableExtent:
    """The location of one iteration of a variable, starting at element `at` of `array`."""

    array: str
    at: int
    shape: tuple[int, ...]
    spans: int  # index into LogEntry.spans


@dataclass(frozen=True, kw_only=True)
class LogEntry:
    """The metadata of one archived iteration."""

    iteration: int
    written_s: float  # Unix time on the writer's clock; NaN (null in JSON) if unknown
    attributes: Mapping[str, Any]  # all attributes, not only the changed ones
    tables: Mapping[str, Array]
    arrays: Mapping[str, VariableExtent]
    spans: tuple[tuple[Span, ...], ...]


def safe_path(name: str) -> str:
    """Convert a variable name to a relative path; raise DataError if it is unsafe."""
    parts = name.strip("/").split("/")
    wrong = [part for part in parts if not SAFE.fullmatch(part) or part == "zarr.json"]
    if wrong or len(name) > 512:
        raise DataError(
            f"{name!r} cannot be archived because of the path components {wrong}. Names are used "
            "as folders inside the archive: use only letters, digits, '_', '.', '+' and '-', and "
            "at most 512 characters."
        )
    return "/".join(parts)


# ---------------------------------------------------------------- writing


class LogWriter:
    """Appends log entries, storing only the attributes that changed."""

    def __init__(self, root: Path) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL
        self._descriptor = os.open(root / LOG, flags, 0o644)
        self._said: dict[str, Any] = {}

    def append(self, row: LogEntry) -> int:
        """Append an entry in a single write and return its size in bytes."""
        now = {name: to_json_value(value) for name, value in row.attributes.items()}
        line = {
            "iteration": row.iteration,
            "written_s": None if math.isnan(row.written_s) else row.written_s,
            "attributes": {n: v for n, v in now.items() if self._said.get(n) != v},
            "gone": [n for n in self._said if n not in now],
            "tables": {name: to_json_value(value) for name, value in row.tables.items()},
            "spans": row.spans,
            "arrays": {name: vars(part) for name, part in row.arrays.items()},
        }
        content = json.dumps(line, allow_nan=False, separators=(",", ":")).encode() + b"\n"
        if os.write(self._descriptor, content) != len(content):
            raise OSError("the log entry was only partly written; check for a full disk")
        self._said = now
        return len(content)

    def close(self) -> None:
        os.close(self._descriptor)


def to_json_value(value: Any) -> Any:
    """Encode a string, string list or numeric value for JSON."""
    if isinstance(value, str):
        return value
    if isinstance(value, (list, tuple)) and value and isinstance(value[0], str):
        return list(value)
    array = np.asarray(value)
    if array.dtype.kind == "b":
        array = array.astype(np.uint8)
    dtype = checked_type(array.dtype, "attribute")
    array = array.astype(dtype, copy=False)
    about: dict[str, Any] = {"type": dtype.str, "shape": list(array.shape)}
    if dtype.kind in "iu" or (dtype.kind == "f" and np.isfinite(array).all()):
        return {**about, "values": array.ravel().tolist()}
    return {**about, "hex": array.tobytes().hex()}


# ---------------------------------------------------------------- reading


class LogReader:
    """Reads complete lines from a log that may still be growing."""

    def __init__(self, root: Path) -> None:
        self._file = (root / LOG).open("rb")
        self._path, self._rest = root / LOG, b""
        self.lines = 0  # read so far
        self._attributes: dict[str, Any] = {}
        self._whole: Iterator[bytes] = iter(())

    @property
    def torn(self) -> int:
        """Number of bytes after the last complete line."""
        return len(self._rest)

    def next(self) -> LogEntry | None:
        """Return the next entry, or None. Raise DataError if its line is malformed."""
        line = next(self._whole, None)
        while line is None:
            new = self._file.read(READ_BYTES)
            if not new:
                return None
            *whole, self._rest = (self._rest + new).split(b"\n")
            self._whole = iter(whole)
            line = next(self._whole, None)
        self.lines += 1
        try:
            return self._row(json.loads(line))
        except (
            ValueError,
            KeyError,
            TypeError,
            AttributeError,
            OverflowError,
            RecursionError,
        ) as e:
            raise DataError(f"{self._path}, line {self.lines}: damaged: {e!r}") from e

    def _row(self, line: dict[str, Any]) -> LogEntry:
        gone = set(line["gone"])
        self._attributes = {n: v for n, v in self._attributes.items() if n not in gone}
        self._attributes |= {n: _value(v) for n, v in line["attributes"].items()}
        spans = tuple(
            tuple((_as_ints(start), _as_ints(count)) for start, count in span)
            for span in line["spans"]
        )
        return LogEntry(
            iteration=int(line["iteration"]),
            written_s=math.nan if line["written_s"] is None else float(line["written_s"]),
            attributes=self._attributes,
            tables={n: np.asarray(_value(v)) for n, v in line["tables"].items()},
            arrays={n: _part(p, len(spans)) for n, p in line["arrays"].items()},
            spans=spans,
        )

    def close(self) -> None:
        self._file.close()


def _part(encoded: Mapping[str, Any], spans: int) -> VariableExtent:
    at, span = int(encoded["at"]), int(encoded["spans"])
    if at < 0 or not 0 <= span < spans:
        raise ValueError(f"invalid extent: offset {at}, span index {span} of {spans}")
    return VariableExtent(
        array=safe_path(encoded["array"]), at=at, shape=_as_ints(encoded["shape"]), spans=span
    )


def _as_ints(numbers: Any) -> tuple[int, ...]:
    found = tuple(int(n) for n in numbers)
    if any(n < 0 for n in found):
        raise ValueError(f"negative: {found}")
    return found


def _value(encoded: Any) -> Any:
    """Invert `to_json_value`."""
    if isinstance(encoded, str):
        return encoded
    if isinstance(encoded, list):
        return [str(text) for text in encoded]
    dtype, shape = checked_type(encoded["type"], "attribute"), _as_ints(encoded["shape"])
    if "hex" in encoded:
        array = np.frombuffer(bytes.fromhex(encoded["hex"]), dtype)
    else:
        array = np.array(encoded["values"], dtype)
    if array.size != math.prod(shape):
        raise ValueError(f"{array.size} values of shape {shape}")
    return array.reshape(shape)
