"""Consistency checks for the files of a BP5 folder.

ADIOS2 does not validate them: it hangs on truncated data, aborts on corrupt metadata, and reads a
truncated index as a shorter series. These checks therefore run before it opens a folder.

File layout (numbers are little-endian uint64):

- md.idx: a 64-byte header, in which byte 39 flags an active writer, then records of a letter, a
  length and a body. A "w" record holds the numbers of writers, aggregators and subfiles, then each
  writer's subfile. An "s" record holds a step's offset and length in md.0, the number of flushes,
  then per writer the offset and length of each flush in its subfile and the offset of the rest.
- md.0: per step, the length of what follows, the lengths of each writer's metadata and then
  attributes, then those blocks. A block starts with its format name (12 bytes), its length minus 24
  (uint32) and two more numbers. In metadata blocks the total data size follows.
- mmd.0: per format, the lengths of its name and content, then both. The name contains a checksum.

Flipped bits in data are undetectable. In md.0 they are detected only for Billow's writers, which
store metadata checksums in their status file.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from workflow.errors import DataError

HEADER, ACTIVE = 64, 39  # bytes
VERSION, ACTIVE_BP4, FLATTENED = 37, 38, 41  # further bytes of the header
NAME, BLOCK = 12, 24  # bytes in a format name, and in a block before its first number
HASHED = 1 << 20  # bytes of formats to verify; takes about 0.25 s
METADATA = ("md.idx", "md.0", "mmd.0")
COMPARED = 2**16  # bytes of metadata, which include the date and number of the first iteration
WORD = 0xFFFFFFFF  # 32-bit mask


def _header(folder: Path) -> bytes:
    """Return the header of the index, or nothing if it has not been written yet."""
    try:
        with (folder / "md.idx").open("rb") as file:
            header = file.read(HEADER)
    except OSError:
        return b""
    return header if len(header) == HEADER else b""


def has_index(folder: Path) -> bool:
    """Return whether the writer has begun the index, which it does after its first step."""
    return bool(_header(folder))


def is_closed(folder: Path) -> bool:
    """Return whether the writer has closed a BP4 or BP5 folder."""
    header = _header(folder)
    return bool(header) and not header[ACTIVE_BP4 if header[VERSION] == 4 else ACTIVE]


def is_flattened(folder: Path) -> bool:
    """Return whether a folder was written with FlattenSteps, which merges all steps into one."""
    header = _header(folder)
    return bool(header) and header[VERSION] == 5 and header[FLATTENED] == 1


class GrowingFolder:
    """Notices when a folder is written anew. Its writer only ever appends to the metadata."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / "md.0"
        self._size = 0
        self._beginning = b""
        self.was_rewritten()

    def was_rewritten(self) -> bool:
        """Return whether it no longer continues what the previous call saw."""
        try:
            with self._file.open("rb") as file:
                beginning = file.read(COMPARED)
                size = file.seek(0, os.SEEK_END)
        except FileNotFoundError:
            beginning, size = b"", 0
        except OSError:  # the engine reports it
            return False
        continues = size >= self._size and beginning.startswith(self._beginning)
        self._size = size
        self._beginning = beginning
        return not continues


def checksums(folder: Path) -> dict[str, int]:
    """Return the CRC-32 of each metadata file in a closed folder."""
    files = [folder / name for name in METADATA if (folder / name).exists()]
    return {file.name: zlib.crc32(file.read_bytes()) for file in files}


def check_integrity(folder: Path, *, known: Mapping[str, int]) -> None:
    """Raise DataError if a BP5 folder is damaged or truncated.

    Args:
        folder: The folder to check. BP4 is checked only for truncation.
        known: Checksums stored by the writer, by file name; may be empty.
    """
    try:
        if not (folder / "mmd.0").exists() and _header(folder)[VERSION : VERSION + 1] != b"\5":
            _check_bp4(folder)
            return
        _Folder(folder).check()
        for name, found in checksums(folder).items():
            if known.get(name, found) != found:
                raise _damaged(
                    folder / name,
                    "its checksum does not match the one in billow.writer (remove billow.writer "
                    "if another program changed the recording on purpose)",
                )
    except (OSError, ValueError, IndexError, OverflowError, MemoryError) as e:
        if isinstance(e, DataError):
            raise
        raise _damaged(folder / "md.idx", f"it cannot be parsed ({e})") from e


def _check_bp4(folder: Path) -> None:
    """Check a closed BP4 folder: index records have 64 bytes, and data end with a marker."""
    if not is_closed(folder):
        return
    index = (folder / "md.idx").read_bytes()
    if len(index) % HEADER:
        raise _damaged(folder / "md.idx", "it ends within a record")
    if len(index) == HEADER:
        return
    wanted, got = _numbers(index[-HEADER:])[5], (folder / "md.0").stat().st_size
    if got < wanted:
        raise _truncated_error(folder / "md.0", wanted=wanted, got=got)
    for file in {folder / "data.0", *folder.glob("data.[0-9]*")}:
        with file.open("rb") as data:
            size = data.seek(0, 2)
            data.seek(max(0, size - 4))
            if size != HEADER and data.read() != b"PGI]":
                raise _damaged(file, "it is truncated within a step")


def _damaged(file: Path, why: str) -> DataError:
    return DataError(f"{file} is damaged: {why}. Copy it again.")


def _truncated_error(file: Path, *, wanted: int, got: int) -> DataError:
    return DataError(
        f"{file} is truncated: the index requires at least {wanted} bytes, but the file has "
        f"{got}. The copy or the write was interrupted; copy it again."
    )


def _numbers(content: bytes) -> list[int]:
    return [int.from_bytes(content[i : i + 8], "little") for i in range(0, len(content) - 7, 8)]


@dataclass
class _Folder:
    """State of one pass over the index, including the sizes it implies for the other files."""

    path: Path
    subfiles: list[int] = field(default_factory=lambda: [0])  # of each writer
    data: dict[int, int] = field(default_factory=dict)  # subfile -> where its last data end
    metadata: int = 0  # bytes that md.0 must have

    def check(self) -> None:
        index = (self.path / "md.idx").read_bytes()
        closed = not any(index[ACTIVE : ACTIVE + 1])
        formats = _formats(self.path / "mmd.0")
        with (self.path / "md.0").open("rb") as steps:
            for letter, numbers in self._records(index, closed=closed):
                if letter == "w":
                    self.subfiles = numbers[3:]
                elif letter == "s":
                    steps.seek(numbers[0])
                    self._step(numbers, steps.read(numbers[1]), formats)
        have = (self.path / "md.0").stat().st_size
        if closed and have > self.metadata:
            raise _damaged(
                self.path / "md.idx",
                f"it covers only the first {self.metadata} of the {have} bytes of md.0",
            )
        for number, wanted in self.data.items():
            file = self.path / f"data.{number}"
            got = file.stat().st_size if file.exists() else 0
            if got < wanted:
                raise _truncated_error(file, wanted=wanted, got=got)

    def _records(self, index: bytes, *, closed: bool) -> Iterator[tuple[str, list[int]]]:
        at = HEADER
        while at < len(index):
            size = int.from_bytes(index[at + 1 : at + 9], "little")
            if at + 9 + size > len(index):
                if closed:
                    raise _truncated_error(
                        self.path / "md.idx", wanted=at + 9 + size, got=len(index)
                    )
                return  # still being written, or the writer was killed mid-record
            yield chr(index[at]), _numbers(index[at + 9 : at + 9 + size])
            at += 9 + size

    def _step(self, numbers: list[int], step: bytes, formats: set[bytes]) -> None:
        """Record the file sizes that a step requires; raise DataError if it is inconsistent."""
        place, length, flushes, *parts = numbers
        file, writers = self.path / "md.0", len(self.subfiles)
        if place < self.metadata:
            raise _damaged(self.path / "md.idx", f"steps overlap at byte {place} of md.0")
        self.metadata = place + length
        if len(step) < length:
            raise _truncated_error(file, wanted=place + length, got=place + len(step))
        whole, *sizes = _numbers(step[: 8 + 16 * writers])
        if whole != length - 8 or whole != 16 * writers + sum(sizes):
            raise _damaged(file, f"the sizes of a step at byte {place} do not add up")
        each, at = 2 * flushes + 1, 8 + 16 * writers
        if len(parts) != each * writers:
            raise _damaged(
                self.path / "md.idx", f"a step has the wrong number of data offsets ({len(parts)})"
            )
        spans: dict[int, list[tuple[int, int]]] = {}
        for i, size in enumerate(sizes):
            block, at = step[at : at + size], at + size
            if size and block[:NAME] not in formats:
                raise _damaged(file, f"a step at byte {place} uses a format missing from mmd.0")
            if i < writers and size:
                mine = spans.setdefault(self.subfiles[i], [])
                mine += _byte_ranges(parts[i * each : (i + 1) * each], block)
        for subfile, found in spans.items():
            for begin, end in sorted(found):
                if begin < self.data.get(subfile, 0):
                    raise _damaged(self.path / "md.idx", f"data overlap at byte {begin}")
                self.data[subfile] = end


def _byte_ranges(flushed: list[int], block: bytes) -> list[tuple[int, int]]:
    """Return (begin, end) of one writer's data in a step: each flush, then the remainder."""
    *flushed, last = flushed
    spans = [(p, p + n) for p, n in zip(flushed[::2], flushed[1::2], strict=True) if n]
    rest = _numbers(block[BLOCK : BLOCK + 24])[2] - sum(flushed[1::2])
    return spans + ([(last, last + rest)] if rest > 0 else [])


def _formats(file: Path) -> set[bytes]:
    """Return all format names; raise DataError on truncation or a wrong checksum."""
    content, names, at, hashed = file.read_bytes(), set(), 0, 0
    while at < len(content):
        name_size, size = _numbers(content[at : at + 16])
        name = content[at + 16 : at + 16 + name_size]
        at += 16 + name_size + size
        if at > len(content):
            raise _truncated_error(file, wanted=at, got=len(content))
        about = content[at - size : at][: 4 * int.from_bytes(name[2:4], "big")]
        hashed += len(about)
        if hashed < HASHED and name[0] == 2 and _hash(about) != name[4:]:
            raise _damaged(file, f"the format that ends at byte {at} has a wrong checksum")
        names.add(name)
    return names


def _hash(content: bytes) -> bytes:
    """Checksum of a format: Bob Jenkins' lookup3 (2006, public domain), both words."""
    a = b = c = (0xDEADBEEF + len(content)) & WORD
    last = max(len(content) - 1, 0) // 12 * 12
    for at in range(0, last + 1, 12):
        x, y, z = (int.from_bytes(content[i : i + 4], "little") for i in range(at, at + 12, 4))
        a, b, c = (a + x) & WORD, (b + y) & WORD, (c + z) & WORD
        for turn in (4, 6, 8, 16, 19, 4) if at < last else ():
            a, b, c = b, (c + b) & WORD, ((a - c) & WORD) ^ _rotate_left(c, turn)
    for turn in (14, 11, 25, 16, 4, 14, 24):
        a, b, c = b, ((c ^ b) - _rotate_left(b, turn)) & WORD, a
    return b.to_bytes(4, "big") + a.to_bytes(4, "big")


def _rotate_left(word: int, bits: int) -> int:
    """Rotate a 32-bit word left."""
    return (word << bits | word >> (32 - bits)) & WORD


def remove_profile(path: Path) -> None:
    """Delete the timings that ADIOS2 2.12 leaves when this process closes a BP5 reader.

    It writes them regardless of its `Profile` parameter and of TMPDIR.
    """
    with suppress(OSError):
        Path(f"/tmp/{path.name}_{os.getpid():x}_profiling.json").unlink()
