"""The journal of a run: append-only JSON lines, one file per process, one event per line.

A line is `{"t": unix time [s], "source": "learner-0", "event": "learner/loss", ...}`. Events are
named `area/quantity`, with a unit suffix, and carry their number in `value`. Non-finite numbers are
written as "NaN", "Infinity" and "-Infinity" to keep the JSON valid. Journal content, which may
include text from a stream, is never executed.

Lines are written unbuffered, so killing the writer truncates at most one. The exception is the
driver, which can emit a thousand events per second and buffers them for up to HOLD_S.

A resumed run appends to its journal and repeats the work done since its checkpoint. The
`run/resume` event gives the checkpoint's byte offset (`since`) and last iteration (`after`) of its
`stream`. Readers skip the rolled-back lines and see one continuous run.
"""

from __future__ import annotations

import enum
import heapq
import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from types import TracebackType
from typing import Any

import numpy as np
import orjson

from workflow.errors import DataError
from workflow.migrations.journals import iterations_ahead
from workflow.system.processes import process_identity

log = logging.getLogger(__name__)

Event = dict[str, Any]

# What begins the events ".../join" and ".../lost" of each kind of actor.
ACTORS = {
    kind: kind for kind in ("learner", "transform", "shard", "reducer", "partner", "evaluator")
}
ACTORS["window"] = "transform"
FOLDER = "journal"  # in the run folder
RUN = "run.jsonl"  # the driver's file in FOLDER
HEARTBEAT = "run/heartbeat"
RESUME, REPEAT = "run/resume", "run/repeat"
ROLLBACKS = (RESUME, REPEAT)  # events that supersede earlier ones
# What a step writes, and writes again when it is repeated.
STEP_EVENTS = (
    "learner/loss",
    "learner/losses",
    "learner/lr",
    "reduce/update",
    "reduce/skipped",
    "reduce/block",
    "weights/digest",
    "vote/deal",
    "stages/block",
)
MAX_T = 1e12  # [s] larger timestamps indicate corruption
HOLD_S = 0.05  # how long the driver buffers events
THREAD = "journal"  # name of the thread that writes them


# ---------------------------------------------------------------- writing


class Journal:
    """Writes the events of one process. Thread-safe.

    A write failure, such as a full disk, does not end the run. It is logged once, and the number of
    lost events is recorded as soon as writing succeeds again.
    """

    def __init__(self, path: Path, source: str, *, hold_s: float = 0.0) -> None:
        """Open a journal file for appending.

        Args:
            path: The file, which is created if necessary.
            source: The `source` field of every event.
            hold_s: How long to buffer events, which cuts the cost of writing to a third. A
                background thread flushes them even if the caller hangs. Lists and mappings in their
                fields must not be modified until then.
        """
        self.path = Path(path)
        self.source = source
        self.lost = 0  # events lost since the last successful write
        self.listeners: dict[str, Callable[[str, Event], None]] = {}  # by event
        self._lock = threading.Lock()
        self._held: list[tuple[float, str, Event]] = []  # time, event and its other fields
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        self._hold_s = 0.0
        torn = _drop_truncated_line(self._file)
        if torn:  # an earlier writer was killed mid-line
            self.write("journal/torn", value=torn)
        if hold_s:
            self._hold_s = hold_s
            self._some = threading.Event()
            threading.Thread(target=self._write_in_time, name=THREAD, daemon=True).start()

    def write(self, event: str, **fields: Any) -> None:
        """Append one event; `fields` are plain values, NumPy numbers or small arrays."""
        if event in self.listeners:
            self.listeners[event](event, fields)
        with self._lock:
            if self._file < 0:
                raise ValueError(f"{self.path}: cannot write '{event}': the journal is closed.")
            self._held.append((time.time(), event, fields))
            if not self._hold_s:
                self._flush_held()
            elif len(self._held) == 1:
                self._some.set()

    def _write_in_time(self) -> None:
        while self._file >= 0:
            self._some.wait()
            time.sleep(self._hold_s)
            with self._lock:
                self._flush_held()
                if self._file >= 0:
                    self._some.clear()

    def size(self) -> int:
        """Flush and return the file size in bytes, which is the offset of the next event."""
        with self._lock:
            self._flush_held()
        return os.fstat(self._file).st_size

    def heartbeat(self) -> None:
        """Write a heartbeat event for `workflow.state.liveness`."""
        self.write(HEARTBEAT, **process_identity())

    def close(self) -> None:
        with self._lock:
            self._flush_held()
            if self._file >= 0:
                os.close(self._file)
                self._file = -1
            if self._hold_s:
                self._some.set()

    def __enter__(self) -> Journal:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _flush_held(self) -> None:
        if self._held:
            events = self._held
            self._held = []
            self._append([line for event in events if (line := self._line(*event))])

    def _line(self, t: float, event: str, fields: Event) -> bytes:
        try:
            return encode({"t": t, "source": self.source, "event": event, **fields})
        except (ValueError, RecursionError, RuntimeError) as e:  # such as a circular reference
            log.error("%s: cannot write the event '%s': %r", self.path, event, e)
            self.lost += 1
            return b""

    def _append(self, lines: Sequence[bytes]) -> None:
        if self.lost:
            note = {"source": self.source, "event": "journal/lost", "value": self.lost}
            lines = [encode({"t": time.time(), **note}), *lines]
        block = b"".join(lines)
        written = 0
        try:
            while written < len(block):
                written += os.write(self._file, block[written:])
        except OSError as e:
            if written:  # a partial line would make the rest unreadable
                os.ftruncate(self._file, os.fstat(self._file).st_size - written)
            if not self.lost:
                log.error("%s: cannot write the journal: %s. Free some disk space.", self.path, e)
            self.lost += len(lines) - bool(self.lost)
            return
        self.lost = 0


def encode(event: Mapping[str, Any]) -> bytes:
    """Encode an event as one line of valid JSON, including the newline."""
    try:
        line = orjson.dumps(event, _plain, _FAST)
        if b"null" not in line:  # orjson writes non-finite numbers as null
            return line
    except TypeError:
        pass  # a non-string key, invalid Unicode or a very large integer
    try:
        text = _STRICT.encode(event)
    except ValueError, TypeError:  # a non-finite number or an unsupported key
        text = _STRICT.encode(_clean(event))
    return text.encode("ascii") + b"\n"


def number(value: object) -> float | None:
    """Return an event field as a float, possibly non-finite, or None if it is not a number."""
    if type(value) is float:  # nearly always
        return value
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return float(value) if isinstance(value, float) or abs(value) < 2**1023 else None
    if value in ("NaN", "Infinity", "-Infinity"):
        return float(str(value))
    return None


def as_int(field: object) -> int | None:
    """Convert a field to an integer; return None if it is non-numeric, non-finite or too large."""
    if type(field) is int and -(2**53) < field < 2**53:
        return field
    value = number(field)
    return int(value) if value is not None and abs(value) < 2**53 else None


def _plain(value: Any) -> Any:
    """Convert a value that JSON does not support."""
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, np.ndarray):
        return value.tolist()
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, tuple):  # a named tuple
        return list(value)
    if isinstance(value, set | frozenset):
        return sorted(value, key=str)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, PurePath | BaseException):
        return str(value)
    return repr(value)


_FAST = (
    orjson.OPT_APPEND_NEWLINE | orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME
)
_STRICT = json.JSONEncoder(allow_nan=False, separators=(",", ":"), default=_plain)


def _clean(value: Any) -> Any:
    if isinstance(value, bool | int | str) or value is None:
        return value
    if isinstance(value, float):
        if math.isfinite(value):
            return value
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    if isinstance(value, Mapping):
        return {str(key): _clean(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_clean(item) for item in value]
    return _clean(_plain(value))


def _drop_truncated_line(file: int) -> int:
    """Truncate a file after its last newline and return the number of bytes removed."""
    size = os.fstat(file).st_size
    end = size
    while end > 0:
        start = max(0, end - 65536)
        newline = os.pread(file, end - start, start).rfind(b"\n")
        if newline >= 0:
            end = start + newline + 1
            break
        end = start
    if end < size:
        os.ftruncate(file, end)
    return size - end


# ---------------------------------------------------------------- reading


class Events(Iterator[Event]):
    """Iterates over journal files in time order. `torn` counts truncated last lines by file."""

    def __init__(self, files: list[Path], *, undone: bool = False) -> None:
        self.torn: dict[str, int] = {}
        self._with_undone = undone
        self._merged = heapq.merge(*map(self._of, files), key=_time)

    def __next__(self) -> Event:
        return next(self._merged)

    def _of(self, file: Path) -> Iterator[Event]:
        undone = RollbackFilter() if self._with_undone else RollbackFilter.of(file)
        with file.open("rb") as lines:
            broken = ""
            for i, line in enumerate(lines, start=1):
                if broken:
                    raise DataError(
                        f"{file}, line {i - 1} is not a JSON object with t, source and event: "
                        f"{broken}. Only the last line may be truncated. Remove this line or the "
                        "file to read the rest."
                    )
                event, broken = decode(line)
                if not undone.passes(line, event) and event is not None:
                    yield event
            if broken:
                self.torn[str(file)] = 1
                log.info("%s: the last line is truncated; its writer was killed.", file)


RESUMED = encode({"event": "run/re"})[1:-3]  # occurs in every line of ROLLBACKS


class RollbackFilter:
    """Identifies the lines of a file that were rolled back."""

    def __init__(self, resumes: Sequence[tuple[int, Event]] = ()) -> None:
        self.rollbacks = resumes  # (byte offset, event)
        self._at = 0

    @classmethod
    def of(cls, file: Path, *, start: int = 0, end: int | None = None) -> RollbackFilter:
        """Find the rollbacks from the line at byte `start` up to byte `end`."""
        found = []
        with file.open("rb") as lines:
            lines.seek(at := start)
            # Rollbacks are rare, and a block search is five times faster than reading lines.
            while block := lines.read(1 << 20) + lines.readline():
                line_end = 0
                while (place := block.find(RESUMED, line_end)) >= 0:
                    begin = block.rfind(b"\n", 0, place) + 1
                    line_end = block.find(b"\n", place) + 1 or len(block)
                    event = decode(block[begin:line_end])[0]
                    if event and is_rollback(event) and (end is None or at + line_end <= end):
                        found.append((at + begin, event))
                at += len(block)
                if not block.endswith(b"\n"):
                    break  # the rest of this line is still being written
        return cls(found)

    def __bool__(self) -> bool:
        return bool(self.rollbacks)

    def undoes(self, at: int, event: Event | None) -> bool:
        """Return whether the line at byte `at` was rolled back."""
        return any(at < to and _supersedes(rollback, event, at) for to, rollback in self.rollbacks)

    def passes(self, line: bytes, event: Event | None) -> bool:
        """Like `undoes`, for a caller that feeds every line of the file, in order."""
        at = self._at
        self._at = self._at + len(line)
        return self.undoes(at, event)


def is_rollback(event: Event) -> bool:
    """Return whether an event supersedes earlier ones and has the fields that say which."""
    names = ("step",) if event["event"] == REPEAT else ("since", "after")
    return event["event"] in ROLLBACKS and all(isinstance(event.get(name), int) for name in names)


def _supersedes(rollback: Event, event: Event | None, at: int) -> bool:
    """Return whether a rollback undoes an earlier event, which is at byte `at`."""
    if rollback["event"] == REPEAT:
        step = number(event.get("step")) if event and event["event"] in STEP_EVENTS else None
        return step is not None and bool(step >= rollback["step"])
    return (at >= rollback["since"] and not _is_of(event, rollback)) or _is_ahead(event, rollback)


def _is_of(event: Event | None, resume: Event) -> bool:
    """Return whether an event reports the checkpoint, or a step that its weights include."""
    if event is not None and event["event"] == "checkpoint/written":
        return bool(event.get("value") == resume.get("value"))
    if event is None or event["event"] not in STEP_EVENTS:
        return False
    step, until = number(event.get("step")), number(resume.get("step"))
    return step is not None and until is not None and step < until


def _is_ahead(event: Event | None, resume: Event) -> bool:
    """Return whether an event concerns an iteration read ahead of the checkpoint."""
    if event is None or event["event"].partition("/")[0] not in ("stream", "frame"):
        return False
    step = number(event.get("step"))
    if event.get("stream") != resume.get("stream") or step is None:
        return False
    return step in iterations_ahead(resume, [step])


def read_journal(path: Path, *, undone: bool = False) -> Events:
    """Iterate over journal events in time order. A truncated last line is skipped and counted.

    Args:
        path: A run folder, a journal folder or one journal file.
        undone: Whether to include events that were rolled back by resuming from a checkpoint.

    Raises:
        DataError: There is no journal or, during iteration, a line other than the last is corrupt.
    """
    path = Path(path)
    files = [path] if path.is_file() else journal_files(path)
    if not files and not (_folder(path).is_dir() and _folder(path).name == FOLDER):
        raise DataError(
            f"{path}: no journal found. Use a run folder (containing '{FOLDER}/'), a folder of "
            "*.jsonl files or one such file."
        )
    return Events(files, undone=undone)


def journal_files(folder: Path) -> list[Path]:
    """List the journal files of a run folder or journal folder, sorted by name."""
    return sorted(_folder(Path(folder)).glob("*.jsonl"))


def run_file(folder: Path) -> Path:
    """Return the path of the driver's journal file."""
    return _folder(Path(folder)) / RUN


def _folder(path: Path) -> Path:
    inner = path / FOLDER
    return inner if inner.is_dir() else path


def decode(line: bytes) -> tuple[Event | None, str]:
    """Parse a line into (event, ""), or (None, description) if it is invalid."""
    if not line.endswith(b"\n"):
        return None, f"unterminated line {line[:60]!r}"
    try:
        event = _parsed(line)
    except (ValueError, RecursionError) as e:
        return None, f"{line[:60]!r} ({e})"
    if isinstance(event, dict) and isinstance(event.get("event"), str):
        t = number(event.get("t"))
        if t is not None and abs(t) < MAX_T and isinstance(event.get("source"), str):
            return event, ""
    return None, repr(line[:60])


def _parsed(line: bytes) -> Any:
    try:
        return orjson.loads(line)
    except orjson.JSONDecodeError:
        return json.loads(line)  # more lenient, and gives better error messages


def _time(event: Event) -> float:
    return float(event["t"])
