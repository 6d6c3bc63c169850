"""Hand out the files of a finished or growing series in order.

A series has no end marker, so a followed one ends when nothing has changed for `idle_s`. A BP
folder is complete once its index says so. A closed HDF5 or JSON file may not be: FBPIC, for
example, reopens it for each diagnostic. It is therefore held back until the next file appears, or
until another stream shows that the simulation has moved on.
"""

from __future__ import annotations

import errno
import fcntl
import functools
import itertools
import logging
import math
import os
import re
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from workflow.errors import ConfigError, DataError, StreamTimeout
from workflow.state.file_times import ChangeWatch, Fingerprint, largest_rounding_s, written_by_s
from workflow.streams.files import bp as bp_files
from workflow.streams.files.engines import HDF5_SIGNATURE
from workflow.streams.files.libraries import openfoam_case
from workflow.streams.files.series import (
    PATTERN,
    ZARR_FILES,
    is_series,
    numbered_files,
    resolve_source,
    similar_files,
)
from workflow.system.backoff import SEARCH_S, Backoff
from workflow.system.files import nearest_existing

SCAN_S = 0.1  # minimum interval between scans while waiting, to spare shared file systems
RECENT_S = 10.0  # a series that changed this recently looks unfinished
FIRST_FILE_S = 300.0  # the same for a series of one file, whose output interval is unknown
LEFTOVER_NS = 10**9  # by which a file of an earlier attempt is older than the one before it
FILES_PER_S = 20  # that a waiting reader examines, since each is a request to a metadata server
LONGEST_REST_S = 30.0
TIME_FOLDER = re.compile(r"-?\d+(\.\d*)?(e[-+]?\d+)?")  # of OpenFOAM


def rest_s(files: int) -> float:
    """Return how long to wait before examining so many files again."""
    return min(files / FILES_PER_S, LONGEST_REST_S)


class _Listing:
    """The files of a source, which are listed again when their folder changes.

    They are also listed after each `rest_s`, because a glob can match in other folders, and NFS
    caches a folder's time.
    """

    def __init__(self) -> None:
        self._files: dict[int, Path] = {}
        self._watch = ChangeWatch()
        self._expires_at = -math.inf

    def files(self, path: Path, now: float) -> dict[int, Path]:
        last = next(reversed(self._files.values()), path)
        folders = sorted({nearest_existing(path.parent), last.parent})
        if self._watch.may_have_changed(_marks(folders)) or now >= self._expires_at:
            self._files = _files(path)
            self._expires_at = now + rest_s(len(self._files))
        return self._files


class FileQueue:
    """The unread files of a source. A single file is a series of one.

    Args:
        path: The source; see `files.series`.
        engine: The engine of the files.
        idle_s: Follow the series until it is unchanged for this long. None never waits.
        clock: Returns monotonic time in seconds.
        arrange: Given the pattern and the unread files, returns those that it can place, in order.
            The others are tried again when they change, and are returned last.

    Attributes:
        path: The file or pattern.
        over: No further file will be returned.
        number: The iteration in the name of the last returned file, or 0.
        writer_at: An iteration that the simulation is known to have reached; inf after its end.
        is_leftover: The last returned file is older than the one before it, which was written while
            the series was followed. A restarted solver has then not yet replaced it.
    """

    def __init__(
        self,
        path: Path,
        engine: str,
        *,
        idle_s: float | None = None,
        clock: Callable[[], float] = time.monotonic,
        arrange: Callable[[Path, Sequence[Path]], list[Path]] | None = None,
    ) -> None:
        self._arrange = arrange
        self._unplaced: dict[Path, tuple[int, Fingerprint]] = {}
        self._newest_chunk_ns = 0
        self.path, self._engine, self._idle_s, self._clock = path, engine, idle_s, clock
        self._waiting: deque[tuple[int, Path]] = deque()
        self._taken: dict[Path, Fingerprint] = {}
        self._watched: tuple[Path, Fingerprint] | None = None
        self._watch_at = -math.inf  # when that file is examined next
        self._listing = _Listing()
        self._changed_at, self._scan_at = clock(), -math.inf
        self.over, self.number = False, 0
        self.writer_at = -math.inf
        self.is_leftover = False
        self._began_ns = time.time_ns()

    @property
    def is_series(self) -> bool:
        return is_series(self.path)

    def wait_for_first(self, name: str, deadline_s: float) -> None:
        """Block until a file exists, or raise StreamTimeout."""
        ends = time.monotonic() + deadline_s
        backoff = Backoff(SCAN_S, SEARCH_S)
        while True:
            self.path = resolve_source(self.path, self._engine)
            if self.has_more():
                return
            if time.monotonic() >= ends:
                what = "BP folder" if self._engine == "bp5" else "file"
                raise StreamTimeout(
                    f"stream '{name}': no {what} appeared at {self.path} within {deadline_s:g} s. "
                    "Check the path and that the writer has started."
                )
            time.sleep(min(backoff.next_s(), max(0.0, ends - time.monotonic())))

    def has_more(self) -> bool:
        """Return whether an unread file exists, complete or not."""
        return self._refill(lambda: _files(self.path))

    def _refill(self, listed: Callable[[], dict[int, Path]]) -> bool:
        if len(self._waiting) < 2:
            files = listed().items()
            self._waiting = deque((n, file) for n, file in files if file not in self._taken)
            if self._arrange is not None and self.is_series:
                self._reorder(self._arrange(self.path, [file for _, file in self._waiting]))
        return bool(self._waiting or self._unplaced)

    def forget(self, file: Path) -> None:
        """Hand out a file again."""
        self._taken.pop(file, None)
        self._changed_at = self._clock()

    def _reorder(self, placed: Sequence[Path]) -> None:
        numbers = {file: number for number, file in self._waiting}
        self._waiting = deque((numbers.pop(file), file) for file in placed)
        unplaced = {file: (number, fingerprint(file)) for file, number in numbers.items()}
        if unplaced.items() - self._unplaced.items():
            self._changed_at = self._clock()
        self._unplaced = unplaced

    def unmatched(self) -> list[Path]:
        """Return the files that look like a part of the series, but that its pattern leaves out."""
        return similar_files(self.path, list(_files(self.path).values())) if self.is_series else []

    def next(self) -> Path | None:
        """Return the next file, or None if there is none yet or the series is `over`.

        A file that stays incomplete for `idle_s` is returned too, for its reader to report.
        """
        now = self._clock()
        if self.over or now < self._scan_at:
            return None
        if self._is_idle(now) or not self.is_series:
            self.has_more()  # the series may end now, so an earlier listing will not do
        else:
            self._refill(lambda: self._listing.files(self.path, now))
        if self._waiting:
            number, file = self._waiting[0]
            self._watch(file, now)
            if self._is_idle(now) or self._is_ready(number, file):
                if self._forget_rewritten(now):
                    return None
                self._waiting.popleft()
                self._take(number, file)
                return file
        elif self._unplaced and self._is_idle(now):
            file = next(iter(self._unplaced))
            self.number, self._taken[file] = self._unplaced.pop(file)
            return file
        elif self._is_idle(now) or not self.is_series:
            self.over = not self._forget_rewritten(now)
        self._scan_at = now + SCAN_S
        return None

    def _take(self, number: int, file: Path) -> None:
        marks = fingerprint(file)
        before_ns = _latest_ns(next(reversed(self._taken.values()), ()))
        is_older = _latest_ns(marks) < before_ns - LEFTOVER_NS
        self.is_leftover = self._idle_s is not None and is_older and before_ns > self._began_ns
        self._taken[file], self.number = marks, number

    def _forget_rewritten(self, now: float) -> bool:
        """Hand out the files again that a restarted solver has replaced; return whether any.

        Such a solver passes the last file that was taken, so only that is examined as a rule.
        """
        if self._idle_s is None or not self.is_series or not self._taken:
            return False
        last, marks = next(reversed(self._taken.items()))
        if not self._is_idle(now) and fingerprint(last) in (marks, ()):
            return False
        rewritten = [
            file for file, old in self._taken.items() if fingerprint(file) not in (old, ())
        ]
        for file in rewritten:
            self.forget(file)
        if rewritten:
            self._waiting.clear()
        return bool(rewritten)

    def _watch(self, file: Path, now: float) -> None:
        """Postpone the timeout if the next file is new or has changed."""
        is_known = self._watched is not None and self._watched[0] == file
        if is_known and now < self._watch_at and not self._is_idle(now):
            return
        marks = fingerprint(file)
        self._watch_at = now + rest_s(len(marks))
        if self._watched != (file, marks):
            self._watched = file, marks
            self._changed_at = now
        if self._engine == "zarr" and self._idle_s is not None and self._is_idle(now):
            self._note_chunks(file, marks, now)

    def _note_chunks(self, store: Path, marks: Fingerprint, now: float) -> None:
        """Postpone the timeout if any chunk was written. That is too slow for every scan."""
        known_ns = max([self._newest_chunk_ns, *(written_ns for _, written_ns in marks)])
        newest_ns = known_ns
        for folder, _, names in os.walk(store):
            for name in names:
                with suppress(OSError):  # a writer's temporary file
                    newest_ns = max(newest_ns, Path(folder, name).stat().st_mtime_ns)
        self._newest_chunk_ns = newest_ns
        self._changed_at = min(now, self._changed_at + (newest_ns - known_ns) / 1e9)

    def _is_idle(self, now: float) -> bool:
        if self._idle_s is None:
            return True
        unseen_s = largest_rounding_s(self._watched[1]) if self._watched else 0.0
        return now - self._changed_at >= self._idle_s + unseen_s

    def _is_ready(self, number: int, file: Path) -> bool:
        has_successor = len(self._waiting) > 1
        is_count = self.is_series and not PATTERN.search(self.path.name)
        passed = self.writer_at == math.inf if is_count else number < self.writer_at
        if passed and has_successor and is_closed(self._waiting[1][1]):
            return True  # if it is damaged, it must not hold up the later files
        if self._engine != "bp5":
            return (passed or has_successor) and is_closed(file) and not is_locked(file)
        if not self.is_series and bp_files.has_index(file) and not bp_files.is_flattened(file):
            return True  # the engine follows it step by step
        if not is_closed(file):
            return False
        try:
            bp_files.check_integrity(file, known={})
        except DataError:
            return False  # it may be a copy in progress
        return True


def existing_files(path: Path, engine: str) -> list[Path]:
    """Return the files that a source has now. Raise ConfigError if it is ambiguous."""
    return list(_files(resolve_source(path, engine)).values())


def last_written_ns(path: Path, engine: str) -> int:
    """Return the modification time of a source's last file, or 0 if it has none."""
    files = existing_files(path, engine)
    return _newest_ns(files[-1]) if files else 0


def _newest_ns(file: Path) -> int:
    return _latest_ns(fingerprint(file))


def _latest_ns(marks: Fingerprint) -> int:
    return max((written_ns for _, written_ns in marks), default=0)


def _files(path: Path) -> dict[int, Path]:
    if is_series(path):
        return numbered_files(path)
    parts = ("md.idx", "md.0", *ZARR_FILES)
    return {0: path} if path.is_file() or any((path / n).exists() for n in parts) else {}


def fingerprint(file: Path) -> Fingerprint:
    """Return a value that changes when a file, a BP folder, a store or a case is written to."""
    try:
        case = openfoam_case(file)
        parts = _case_parts(case) if case else _zarr_parts(file)
        if not parts:
            parts = sorted([*file.glob("md.*"), *file.glob("data.*")]) if file.is_dir() else [file]
    except OSError:
        return ()
    return _marks(parts)


def _marks(parts: Sequence[Path]) -> Fingerprint:
    try:
        return tuple((facts.st_size, facts.st_mtime_ns) for facts in map(Path.stat, parts))
    except OSError:
        return ()


def _case_parts(case: Path) -> list[Path]:
    """Return the folders that hold the times of an OpenFOAM case, and the latest time's files."""
    folders = [folder for folder in (case, case / "processor0") if folder.is_dir()]
    parts = [*folders]
    for folder in folders:
        times = filter(TIME_FOLDER.fullmatch, os.listdir(folder))
        latest = max(times, key=float, default=None)
        if latest is not None:
            parts += sorted((folder / latest).glob("*"))
    return parts


def _zarr_parts(folder: Path) -> list[Path]:
    """Return the metadata and the folders of a Zarr store, without listing its chunks."""
    own = [folder / name for name in ZARR_FILES if (folder / name).is_file()]
    if not own or (folder / ".zarray").exists() or (folder / "c").exists():
        return own and [folder, *own, *folder.glob("c")]
    return [*own, *(part for inner in sorted(folder.iterdir()) for part in _zarr_parts(inner))]


def is_closed(file: Path) -> bool:
    """Return False if a BP, HDF5 or JSON file shows that its writer has not finished."""
    if file.is_dir():
        return any((file / name).exists() for name in ZARR_FILES) or bp_files.is_closed(file)
    try:
        with file.open("rb") as opened:
            head, size = opened.read(64), opened.seek(0, 2)
            if file.suffix == ".json":
                opened.seek(max(0, size - 64))
                return opened.read().rstrip().endswith(b"}")
            for power in () if any(head) else range(9, size.bit_length()):  # an empty user block
                opened.seek(2**power)
                if (found := opened.read(64)).startswith(HDF5_SIGNATURE):
                    head = found
                    break
    except OSError:
        return False
    if len(head) < 64 or not head.startswith(HDF5_SIGNATURE):
        return len(head) == 64 and any(head)  # a user block may precede the superblock
    # Byte offsets, by superblock version, of the address width, the flags and the first address.
    width_at, flags_at, first = {0: (13, 20, 24), 1: (13, 20, 28)}.get(head[8], (9, 11, 12))
    width = head[width_at]
    end = int.from_bytes(head[first + 2 * width : first + 3 * width], "little")
    return not head[flags_at] & 1 and end <= size


def is_locked(file: Path) -> bool:
    """Return whether a process holds the lock that HDF5 takes for writing."""
    try:
        with file.open("rb") as opened:
            fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as e:
        if e.errno in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
            _warn_without_locks(file.parent)
        return isinstance(e, BlockingIOError)
    return False


@functools.cache
def _warn_without_locks(folder: Path) -> None:
    logging.getLogger(__name__).warning(
        "%s: the file system refuses flock, so only its contents show whether a file is complete.",
        folder,
    )


def unfinished_reason(path: Path, engine: str, *, since: float = math.inf) -> str:
    """Return why more output seems to be coming that a reader would not wait for, or "".

    `since` is the Unix time at which reading began.
    """
    try:
        path = resolve_source(path, engine)
        files = list(_files(path).values())
    except ConfigError:
        return ""  # the reader reports it
    if engine in ("sst", "zarr") or not files or (files[0].is_dir() and not is_series(path)):
        return ""  # these mark their own end
    if engine != "vtk" and not is_closed(files[-1]):
        return f"{files[-1].name} is not closed"
    times = sorted(written_by_s(_newest_ns(file)) for file in files[-4:])
    usual = FIRST_FILE_S if is_series(path) else 0.0
    due_s = max((3 * (b - a) for a, b in itertools.pairwise(times)), default=usual)
    age_s = max(0.0, time.time() - times[-1])
    if times[-1] > since or age_s < max(due_s, RECENT_S):
        return f"{files[-1].name} was written {age_s:.0f} s ago"
    return ""
