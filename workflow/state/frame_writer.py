"""Put the stored frames into a new checkpoint: link earlier files, and write one more per shard.

Pieces never change, so a checkpoint links to the files of its predecessor. Each checkpoint folder
is still complete, and can be copied or deleted on its own. The pieces of a file are written again
instead if one of them is damaged, if most of the file is no longer needed, or if its shard has too
many files. A checkpoint therefore takes at most twice the size of its frames.

Reading all files at every checkpoint would take too long for a large replay buffer, so only
modified ones and a share of the other pieces are verified. All reading and writing is done in
`ShardTask`s, which the caller may run on the nodes of the shards.
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from workflow.data.arrays import stored
from workflow.state import frame_files
from workflow.state.frame_files import Location, file_of

log = logging.getLogger(__name__)

CHECK_BYTES, CHECK_SHARE = 2**28, 1 / 16  # each checkpoint verifies this much of the old, or more
MIN_USED_SHARE = 0.5  # of a file that is linked
MAX_FILES = 8  # per shard and checkpoint


@dataclass(frozen=True, kw_only=True)
class ShardTask:
    """Work on a shard's part of a checkpoint, which reads or writes about `size_bytes`."""

    shard: int
    work: Callable[[], Any]
    size_bytes: int


RunTasks = Callable[[Sequence[ShardTask]], list[Any]]  # returns the results in the given order
Choice = Callable[[Collection[str]], Collection[str]]  # from the linked pieces to those to write


@dataclass(frozen=True, kw_only=True)
class EarlierFrames:
    """A checkpoint whose files may be linked.

    Attributes:
        path: Its folder.
        locations: Its pieces, by ID.
        written_ns: When it was finished, by the file system's clock.
        checked: The last piece that it verified in turn. The next checkpoint continues after it.
    """

    path: Path
    locations: Mapping[str, Location]
    written_ns: int
    checked: str


@dataclass(frozen=True, kw_only=True)
class _EarlierFile:
    """A file of the previous checkpoint, and its pieces that are still needed, by ID."""

    id: str
    shard: int
    needed: Mapping[str, Location]
    modified: bool

    @property
    def needed_bytes(self) -> int:
        return sum(location.size for location in self.needed.values())


def run_here(tasks: Sequence[ShardTask]) -> list[Any]:
    """Run tasks in this process."""
    return [task.work() for task in tasks]


def write_frames(
    checkpoint: Path,
    arrays: Mapping[str, Any],
    earlier: EarlierFrames | None,
    run: RunTasks,
    choose: Choice | None = None,
) -> tuple[dict[str, Location], str]:
    """Put stored arrays into a new checkpoint folder. With `choose`, no intact file is rewritten.

    Returns:
        The locations by piece ID, and the next `EarlierFrames.checked`.
    """
    checkpoint = checkpoint.absolute()
    (checkpoint / frame_files.FOLDER).mkdir()
    sizes, shards = _sizes(arrays), assign_shards(arrays)
    locations: dict[str, Location] = {}
    checked = ""
    if earlier is not None:
        files = _reusable_files(earlier, shards, 0.0 if choose else MIN_USED_SHARE)
        files = files if choose else _limit_files(files, shards, sizes)
        damaged, checked = _find_damaged(earlier, files, run)
        for file in (file for file in files if file.id not in damaged):
            with suppress(OSError):  # such as a file system without hard links
                os.link(earlier.path / file_of(file.id), checkpoint / file_of(file.id))
                for name, location in file.needed.items():
                    locations[name] = location._replace(shard=shards[name])
    new: dict[int, list[stored.Piece]] = defaultdict(list)
    wanted = choose(locations) if choose else sizes
    validation_first = sorted(arrays, key=lambda name: not name.startswith("held_out"))
    for piece in stored.pieces_in(arrays[name] for name in validation_first):
        if piece.id in wanted and piece.id not in locations:
            new[shards[piece.id]].append(piece)
    tasks = []
    for shard, pieces in new.items():
        file_id = pieces[0].id  # as in earlier formats, where a file has one piece
        if (checkpoint / file_of(file_id)).exists():  # linked, for other pieces in it
            file_id = os.urandom(12).hex()
        (checkpoint / file_of(file_id)).touch(exist_ok=False)
        work = partial(frame_files.save_pieces, checkpoint, file_id, pieces, shard)
        size_bytes = sum(sizes[piece.id] for piece in pieces)
        tasks.append(ShardTask(shard=shard, work=work, size_bytes=size_bytes))
    for written in run(tasks):
        locations |= written
    return locations, checked


def assign_shards(arrays: Mapping[str, Any]) -> dict[str, int]:
    """Return the replay shard that writes or reads each piece of a checkpoint's arrays, by ID.

    That is the shard on whose node the piece is stored, if this is known. Otherwise it is the one
    with the fewest pieces among those that hold it or, if none does, among all.
    """
    holders: dict[str, set[int]] = defaultdict(set)
    shards: dict[str, int] = {}
    for name, array in arrays.items():
        holder = re.match(r"replay/(\d+)/", name)
        for piece in stored.pieces_in([array]):
            holders[piece.id].update([int(holder[1])] if holder else [])
            if piece.source.shard is not None:
                shards[piece.id] = piece.source.shard
    everyone = {shard for some in holders.values() for shard in some} or {0}
    counts: dict[int, int] = defaultdict(int)
    for shard in shards.values():
        counts[shard] += 1
    for name in [name for name in holders if name not in shards]:
        shards[name] = min(sorted(holders[name] or everyone), key=counts.__getitem__)
        counts[shards[name]] += 1
    return shards


def _sizes(arrays: Mapping[str, Any]) -> dict[str, int]:
    """Return the size in bytes of each piece, at the precision of its array."""
    return {
        piece.id: math.prod(piece.shape) * array.dtype.itemsize
        for array in arrays.values()
        for piece in array.pieces
    }


def _reusable_files(
    earlier: EarlierFrames, shards: Mapping[str, int], used_share: float
) -> list[_EarlierFile]:
    """Return the earlier files that have their full size, of which a share is still needed."""
    contents: dict[str, dict[str, Location]] = defaultdict(dict)
    for name, location in earlier.locations.items():
        if name in shards:
            contents[location.file_id][name] = location
    files = []
    for file_id, needed in contents.items():
        try:
            status = (earlier.path / file_of(file_id)).stat()
        except OSError:
            continue
        first_name, first = next(iter(needed.items()))
        file = _EarlierFile(
            id=file_id,
            shard=shards[first_name] if first.shard is None else first.shard,
            needed=needed,
            modified=status.st_mtime_ns >= earlier.written_ns,
        )
        whole = all(one.offset + one.size <= status.st_size for one in needed.values())
        if whole and file.needed_bytes >= used_share * status.st_size:
            files.append(file)
    return files


def _limit_files(
    files: Sequence[_EarlierFile], shards: Mapping[str, int], sizes: Mapping[str, int]
) -> list[_EarlierFile]:
    """Leave out the smallest files of each shard that has no room for a new one.

    Those up to the size of the new file go as well. Files thus grow geometrically, and a piece is
    seldom written again.
    """
    reused = {name for file in files for name in file.needed}
    new_bytes: dict[int, int] = defaultdict(int)
    for name in shards.keys() - reused:
        new_bytes[shards[name]] += sizes[name]
    by_shard: dict[int, list[_EarlierFile]] = defaultdict(list)
    for file in sorted(files, key=lambda file: -file.needed_bytes):
        by_shard[file.shard].append(file)
    for shard, own in by_shard.items():
        if len(own) < MAX_FILES:
            continue
        while own and (len(own) >= MAX_FILES or own[-1].needed_bytes <= new_bytes[shard]):
            new_bytes[shard] += own.pop().needed_bytes
    return [file for own in by_shard.values() for file in own]


def _find_damaged(
    earlier: EarlierFrames, files: Sequence[_EarlierFile], run: RunTasks
) -> tuple[set[str], str]:
    """Verify what is due. Return the IDs of damaged files, and the last piece verified in turn."""
    file_by_piece = {name: file for file in files for name in file.needed}
    left_bytes = max(CHECK_BYTES, CHECK_SHARE * sum(file.needed_bytes for file in files))
    due: dict[int, list[Location]] = defaultdict(list)
    checked = earlier.checked
    for name in sorted(file_by_piece, key=lambda name: (name <= earlier.checked, name)):
        file, in_turn = file_by_piece[name], left_bytes > 0
        if in_turn:
            left_bytes, checked = left_bytes - file.needed[name].size, name
        if in_turn or file.modified:
            due[file.shard].append(file.needed[name])
    tasks = [
        ShardTask(
            shard=shard,
            work=partial(_damaged_among, earlier.path.absolute(), locations),
            size_bytes=sum(location.size for location in locations),
        )
        for shard, locations in due.items()
    ]
    damaged = {file_id for found in run(tasks) for file_id in found}
    for file_id in sorted(damaged):
        path = earlier.path / file_of(file_id)
        log.warning("%s is damaged. The new checkpoint gets an intact copy.", path)
    return damaged, checked


def _damaged_among(checkpoint: Path, locations: Collection[Location]) -> set[str]:
    """Return the IDs of the files in which one of these pieces is damaged."""
    checkpoint.stat()  # a node that cannot see the folder must fail, and not report damage
    return {one.file_id for one in sorted(locations) if not frame_files.is_intact(checkpoint, one)}
