"""Count the bytes that checkpoints write, and keep periodic ones within `replay.checkpoint_budget`.

    bytes written <= budget x bytes read, both since this start of the run

The weights, the optimizer and the bookkeeping are always written, and count too. Frames get what is
left, a whole sample at a time. Those that an earlier checkpoint has are linked at no cost.

After the end of the stream, everything is saved. The final checkpoint would write it anyway.
"""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from workflow.data.abilities import ragged
from workflow.data.arrays import stored
from workflow.data.arrays.digests import digest_of
from workflow.data.arrays.stored import Piece
from workflow.data.types import Array
from workflow.errors import DataError
from workflow.state.checkpoint import FOLDER, ResumeState, checkpoint_path
from workflow.state.journal import as_int, run_file
from workflow.state.journal_reader import events_reversed
from workflow.system.prefixes import under

EVENTS = ("checkpoint/written", "checkpoint/weights")  # whose "total_bytes" count up
LEAST_BYTES = 2**13  # of a sample's array that can be left out
# The prefixes of stacked samples. The longer they will be needed, the earlier they are saved.
SAMPLES = (
    r"held_out/(?:last/)?data/",
    r"replay/\d+/data/",
    r"held_out/(?:last/)?whole/data/",
    r"batches/.*/data/",
)


class CheckpointBudget:
    """The bytes of one run folder's checkpoints.

    Args:
        folder: The run folder.
        share: The setting, or None to save everything.
        read_bytes: Returns the bytes that the run has read of its stream.

    Attributes:
        written_bytes: Since this start of the run.
    """

    def __init__(self, folder: Path, share: float | None, read_bytes: Callable[[], int]) -> None:
        self._folder = folder
        self._share = share
        self._read_bytes = read_bytes
        self._read_before = read_bytes()
        self._written_before = _written_earlier(folder)
        self._adding = threading.Lock()
        self.written_bytes = 0

    @property
    def total_bytes(self) -> int:
        """Also those of earlier starts."""
        return self._written_before + self.written_bytes

    @contextmanager
    def counting(self, step: int) -> Iterator[None]:
        """Count the files that the checkpoint of a step gains. A link to an earlier one is none.

        Another thread may write and count another step meanwhile.
        """
        before = _sizes(self._folder / FOLDER)
        try:
            yield
        finally:
            after = _sizes(checkpoint_path(self._folder, step))
            new_bytes = sum(size for file, size in after.items() if file not in before)
            with self._adding:
                self.written_bytes += new_bytes

    def limit(
        self, rest: ResumeState, state: Mapping[str, Array], *, after_end: bool
    ) -> ResumeState:
        """Return the resume state of a periodic checkpoint that has a learner's `state`."""
        if self._share is None:
            return rest
        arrays = dict(rest.arrays)
        for prefix in _sample_prefixes(arrays):
            samples = under(prefix, arrays)
            if not ragged.is_ragged(samples):
                arrays |= {prefix + name: _in_pieces(a) for name, a in samples.items()}
        if after_end:
            return replace(rest, arrays=arrays)
        fixed = [*state.values(), *(a for a in arrays.values() if not stored.is_stored(a))]
        allowed = self._share * (self._read_bytes() - self._read_before)
        room_bytes = allowed - self.written_bytes - sum(array.nbytes for array in fixed)
        return replace(rest, arrays=arrays, choose=partial(_choose, arrays, room_bytes))


def _sizes(folder: Path) -> dict[tuple[int, int], int]:
    """Return the sizes of the files below a folder, under keys that their links share."""
    sizes = {}
    with suppress(OSError):  # the checkpoint reports what is wrong with the folder
        for file in filter(Path.is_file, folder.rglob("*")):
            status = file.stat()
            sizes[status.st_ino, status.st_mtime_ns] = status.st_size
    return sizes


def _written_earlier(folder: Path) -> int:
    with suppress(OSError, DataError):
        for _, event in events_reversed(run_file(folder), EVENTS):
            return as_int(event.get("total_bytes")) or 0
    return 0


def _sample_prefixes(arrays: Mapping[str, Array]) -> list[str]:
    found = (re.match(pattern, name) for pattern in SAMPLES for name in arrays)
    return [*dict.fromkeys(match[0] for match in found if match)]


def _in_pieces(samples: Array) -> Array:
    """Give each large sample a piece that is named after its values, so that it is written once."""
    if stored.is_stored(samples) or not len(samples) or samples[0].nbytes < LEAST_BYTES:
        return samples
    names = (digest_of({"": sample})[: stored.ID_DIGITS] for sample in samples)
    pieces = [stored.in_memory(s, name=name) for s, name in zip(samples, names, strict=True)]
    return stored.stack([piece.as_array() for piece in pieces])


def _choose(arrays: Mapping[str, Array], room_bytes: float, linked: Collection[str]) -> set[str]:
    """Return the IDs of the pieces to write. Room is saved up for the first group that lacks it."""
    chosen: set[str] = set()
    for pieces, item_bytes in _groups(arrays):
        new = [piece for piece in pieces if piece.id not in linked and piece.id not in chosen]
        size_bytes = item_bytes * sum(math.prod(piece.shape) for piece in new)
        if size_bytes > max(0, room_bytes):
            break
        room_bytes -= size_bytes
        chosen.update(piece.id for piece in new)
    return chosen


def _groups(arrays: Mapping[str, Array]) -> Iterator[tuple[list[Piece], int]]:
    """Yield the pieces that are of use only together, with the bytes of one of their values."""
    large = {name: array for name, array in arrays.items() if stored.is_stored(array)}
    item_bytes = max((array.dtype.itemsize for array in large.values()), default=0)
    for prefix in _sample_prefixes(large):
        for sample in reversed(ragged.split(under(prefix, arrays))):  # the reservoir comes last
            yield stored.pieces_in(sample.values()), item_bytes
    yield stored.pieces_in(large.values()), item_bytes
