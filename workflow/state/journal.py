"""The journal of a run: append-only JSON lines, one file per process, one event per line.

A line is `{"t": unix time [s], "source": "learner-0", "event": "learner/loss", ...}`; the event's
name is `area/quantity` with a unit suffix, its number is in `value`, other plain fields follow.
Every line is handed to the kernel whole and at once, so that killing the writer loses at most one
torn line; a driver's, which may be a thousand a second, within HOLD_S. Non-finite numbers are the
strings "NaN", "Infinity" and "-Infinity": every line is valid JSON. Text that came from a stream is
data here; nothing in a journal is ever executed.

A run that is resumed appends to its journal, and does again what it had done after its checkpoint.
`run/resume` says `since` which byte that was, and `after` which iteration of its `stream`; readers
leave these lines out, so that they see one run without a seam.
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
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from types import TracebackType
from typing import Any, BinaryIO

import numpy as np
import orjson

from workflow.errors import DataError
from workflow.utils.processes import process_identity

log = logging.getLogger(__name__)

Event = dict[str, Any]

FOLDER = "journal"  # in the run folder
RUN = "run.jsonl"  # of the run's own process, in it
HEARTBEAT = "run/heartbeat"
RESUME = "run/resume"
MAX_T = 1e12  # [s] a time beyond it is damage
HOLD_S = 0.05  # for which a driver's events wait for others
THREAD = "journal"  # name of the thread that writes them


# ---------------------------------------------------------------- writing


class Journal:
    """Writes the events of one process. Safe to use from several threads.

    A journal that cannot be written (a full disk) does not end the run: the events are counted as
    lost, an error is logged once, and the count is the first thing written when there is room.
    """

    def __init__(self, path: Path, source: str, *, hold_s: float = 0.0) -> None:
        """With `hold_s` events wait so long for others, which takes a third of the writer's time.

        A thread then writes them, also when the one that said them is stuck. Until then nobody may
        change a list or mapping among their fields.
        """
        self.path = Path(path)
        self.source = source
        self.lost = 0  # events that could not be written since the last one that could
        self._lock = threading.Lock()
        self._held: list[tuple[float, str, Event]] = []  # time, event and its other fields
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        self._hold_s = 0.0
        torn = _drop_truncated_line(self._file)
        if torn:  # an earlier process of this name was killed while it wrote
            self.write("journal/torn", value=torn)
        if hold_s:
            self._hold_s, self._some = hold_s, threading.Event()
            threading.Thread(target=self._write_in_time, name=THREAD, daemon=True).start()

    def write(self, event: str, **fields: Any) -> None:
        """Append one event; `fields` are plain values, NumPy numbers or small arrays."""
        with self._lock:
            if self._file < 0:
                raise ValueError(f"{self.path}: the journal is closed; '{event}' came too late.")
            self._held.append((time.time(), event, fields))
            if not self._hold_s:
                self._let_go()
            elif len(self._held) == 1:
                self._some.set()

    def _write_in_time(self) -> None:
        while self._file >= 0:
            self._some.wait()
            time.sleep(self._hold_s)
            with self._lock:
                self._let_go()
                if self._file >= 0:
                    self._some.clear()

    def size(self) -> int:
        """Bytes so far: what is written from now on stands behind them."""
        with self._lock:
            self._let_go()
        return os.fstat(self._file).st_size

    def heartbeat(self) -> None:
        """Say that this run is alive; `workflow.state.liveness` reads it."""
        self.write(HEARTBEAT, **process_identity())

    def close(self) -> None:
        with self._lock:
            self._let_go()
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

    def _let_go(self) -> None:
        if self._held:
            said, self._held = self._held, []
            self._append([line for event in said if (line := self._line(*event))])

    def _line(self, t: float, event: str, fields: Event) -> bytes:
        try:
            return encode({"t": t, "source": self.source, "event": event, **fields})
        except (ValueError, RecursionError, RuntimeError) as e:  # a list that is in itself
            log.error("%s: cannot write the event '%s': %r", self.path, event, e)
            self.lost += 1
            return b""

    def _append(self, lines: Sequence[bytes]) -> None:
        if self.lost:
            note = {"source": self.source, "event": "journal/lost", "value": self.lost}
            lines = [encode({"t": time.time(), **note}), *lines]
        block, written = b"".join(lines), 0
        try:
            while written < len(block):
                written += os.write(self._file, block[written:])
        except OSError as e:
            if written:  # half a line would hide every later one
                os.ftruncate(self._file, os.fstat(self._file).st_size - written)
            if not self.lost:
                log.error("%s: cannot write the journal: %s. Free some disk space.", self.path, e)
            self.lost += len(lines) - bool(self.lost)
            return
        self.lost = 0


def encode(event: Mapping[str, Any]) -> bytes:
    """One line of valid JSON, newline included."""
    try:
        line = orjson.dumps(event, _plain, _FAST)
        if b"null" not in line:  # as which it would write a non-finite number
            return line
    except TypeError:
        pass  # an odd key, text that is no Unicode, a very large number
    try:
        text = _STRICT.encode(event)
    except (ValueError, TypeError):  # a non-finite number or an odd key: the slow way
        text = _STRICT.encode(_clean(event))
    return text.encode("ascii") + b"\n"


def number(value: object) -> float | None:
    """The number in a field of an event, non-finite ones included; None if it is none."""
    if type(value) is float:  # nearly always
        return value
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return float(value) if isinstance(value, float) or abs(value) < 2**1023 else None
    if value in ("NaN", "Infinity", "-Infinity"):
        return float(str(value))
    return None


def _plain(value: Any) -> Any:
    """What JSON has for a value that it does not know."""
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, np.ndarray):
        return value.tolist()
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, tuple):  # a named one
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
    """Remove what stands behind the last newline; returns how many bytes that was."""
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
    """The events of one or more files, merged by time. `torn` counts torn last lines by file."""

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
                        f"{file}, line {i - 1}: wanted a JSON object with t, source and event, "
                        f"got {broken}. Only a last line may be torn: remove this line, or the "
                        "file, to read the rest."
                    )
                event, broken = decode(line)
                if not undone.passes(line, event) and event is not None:
                    yield event
            if broken:
                self.torn[str(file)] = 1
                log.info("%s: the last line is torn; its writer was killed.", file)


RESUMED = encode({"event": RESUME})[1:-2]  # in every line of such an event


class RollbackFilter:
    """What a resumed run went back from, in one file. Ask for every line, in order."""

    def __init__(self, resumes: Sequence[tuple[int, Event]] = ()) -> None:
        self._resumes = resumes  # (its place in bytes, event)
        self._at = 0

    @classmethod
    def of(cls, file: Path) -> RollbackFilter:
        found, at = [], 0
        with file.open("rb") as lines:
            # in most files: five times as fast as line by line
            if not file_contains(lines, RESUMED):
                return cls()
            lines.seek(0)
            for line in lines:
                event = decode(line)[0] if RESUMED in line else None
                said = [event.get(name) for name in ("since", "after")] if event else [None]
                if event is not None and all(isinstance(place, int) for place in said):
                    found.append((at, event))
                at += len(line)
        return cls(found)

    def __bool__(self) -> bool:
        return bool(self._resumes)

    def passes(self, line: bytes, event: Event | None) -> bool:
        """Whether this line, the next one, is undone."""
        at, self._at = self._at, self._at + len(line)
        return any(
            at < to
            and ((at >= resume["since"] and not _is_of(event, resume)) or _is_ahead(event, resume))
            for to, resume in self._resumes
        )


def _is_of(event: Event | None, resume: Event) -> bool:
    """Whether it tells of the checkpoint's own weights: learners say so after it was begun."""
    if event is None or event["event"] != "weights/digest":
        return False
    step, until = number(event.get("step")), number(resume.get("step"))
    return step is not None and until is not None and step < until


def file_contains(file: BinaryIO, text: bytes) -> bool:
    """Whether a text stands anywhere in a file."""
    end = b""
    while block := file.read(1 << 20):
        if text in end + block:
            return True
        end = block[-len(text) :]
    return False


def _is_ahead(event: Event | None, resume: Event) -> bool:
    """Whether it is of an iteration that had come and was not learnt from yet."""
    if event is None or event["event"].partition("/")[0] not in ("stream", "frame"):
        return False
    step = number(event.get("step"))
    if event.get("stream") != resume.get("stream") or step is None:
        return False
    ahead = resume.get("ahead")  # absent in checkpoints of format 1, where numbers only rise
    return step in ahead if isinstance(ahead, list) else bool(step > resume["after"])


def read_journal(path: Path, *, undone: bool = False) -> Events:
    """All events of a run folder, a journal folder or one file, merged by time.

    With `undone` also what a run had done after the checkpoint from which it was resumed. One torn
    last line per file is passed over and counted; a broken line elsewhere is a DataError that names
    file and line.
    """
    path = Path(path)
    files = [path] if path.is_file() else journal_files(path)
    if not files and not (_folder(path).is_dir() and _folder(path).name == FOLDER):
        raise DataError(
            f"{path}: no journal here. Wanted a run folder (with '{FOLDER}/' in it), a folder of "
            "*.jsonl files or one such file."
        )
    return Events(files, undone=undone)


def journal_files(folder: Path) -> list[Path]:
    """The journal files of a run folder or journal folder, by name."""
    return sorted(_folder(Path(folder)).glob("*.jsonl"))


def run_file(folder: Path) -> Path:
    """The journal file of the run's own process."""
    return _folder(Path(folder)) / RUN


def _folder(path: Path) -> Path:
    inner = path / FOLDER
    return inner if inner.is_dir() else path


def decode(line: bytes) -> tuple[Event | None, str]:
    """(event, "") or (None, what the line is instead)."""
    if not line.endswith(b"\n"):
        return None, f"a line without end, {line[:60]!r}"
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
        return json.loads(line)  # it takes more than the standard has, and says what is wrong


def _time(event: Event) -> float:
    return float(event["t"])
