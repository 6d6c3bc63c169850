"""Write and read the frames of a checkpoint on the nodes of their replay shards, in parallel.

The driver does the work of a node that fails, hangs or cannot see the run's folder. A frame thus
counts as damaged, and a disk as full, only if the driver finds so too.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from workflow.data.arrays import stored
from workflow.data.arrays.stored import Source
from workflow.data.types import Array
from workflow.errors import BillowError, CheckpointError
from workflow.runtime.executor import ActorFuture, Executor
from workflow.state.frame_files import FileSource, LostSource
from workflow.state.frame_writer import ShardTask, assign_shards

log = logging.getLogger(__name__)

SILENT_S = 60.0  # a node has this long for a call, plus the time for its bytes
SLOWEST_BYTES_PER_S = 5 * 2**20
READ_BYTES, READ_PIECES = 2**26, 256  # per call, which holds its results in memory until it ends


@dataclass(frozen=True)
class _Outcome:
    """The result and the payloads of a task, or why its node did not deliver them."""

    value: Any = None
    payloads: tuple[Any, ...] = ()
    failure: str = ""


@dataclass(frozen=True)
class _Read:
    """Pieces that one call loads on a shard's node."""

    shard: int
    files: Sequence[FileSource]

    def task(self) -> ShardTask:
        work = partial(_read, self.files)
        return ShardTask(shard=self.shard, work=work, size_bytes=_size_bytes(self.files))


class ShardIO:
    """Runs the checkpoint work of the replay shards through an executor."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._warned = False

    def run(self, tasks: Sequence[ShardTask]) -> list[Any]:
        """Return the results of tasks, or raise the error that the driver gets from one of them."""
        results = []
        for task, outcome in zip(tasks, self._on_nodes(tasks, [0] * len(tasks)), strict=True):
            if outcome.failure:
                results.append(task.work())
                self._warn(task.shard, outcome.failure)
            else:
                results.append(outcome.value)
        return results

    def load(self, arrays: Mapping[str, Array], *, shard: int | None = None) -> dict[str, Array]:
        """Return a checkpoint's arrays with their frames in the object stores of their shards.

        Pieces that are missing or damaged get a `LostSource`. With `shard`, all go to its node.
        """
        shards = assign_shards(arrays)
        files: dict[int, list[FileSource]] = defaultdict(list)
        for piece in stored.pieces_in(arrays.values()):
            if isinstance(piece.source, FileSource):
                files[shards[piece.id] if shard is None else shard].append(piece.source)
        reads = [_Read(index, some) for index, own in files.items() for some in _split_reads(own)]
        outcomes = self._on_nodes([read.task() for read in reads], [len(r.files) for r in reads])
        sources: dict[str, Source] = {}
        for read, outcome in zip(reads, outcomes, strict=True):
            sources |= self._sources(read.shard, read.files, outcome)
        return {name: stored.with_sources(array, sources) for name, array in arrays.items()}

    def _sources(
        self, shard: int, files: Sequence[FileSource], outcome: _Outcome
    ) -> dict[str, Source]:
        """Return the sources of one read by piece ID, repeating in the driver what failed."""
        executor = self._executor
        payloads = {}
        for i, file in enumerate(files):
            if failure := outcome.failure or outcome.value[i]:
                with suppress(CheckpointError):
                    payloads[file.id] = executor.keep(file.read())
                    self._warn(shard, failure)
            else:
                payloads[file.id] = outcome.payloads[i]
        sources = {name: executor.share(payload) for name, payload in payloads.items()}
        if (move := executor.move([*sources.values()], shard)) is not None:
            self._finish([move], _size_bytes(files))  # if it fails, they stay on the driver's node
        return {file.id: sources.get(file.id, LostSource()) for file in files}

    def _on_nodes(self, tasks: Sequence[ShardTask], payloads: Sequence[int]) -> list[_Outcome]:
        try:
            calls = [
                self._executor.beside_shard(task.shard, task.work, payloads=count)
                for task, count in zip(tasks, payloads, strict=True)
            ]
        except BillowError as e:  # Ray has failed, and the run is ending
            return [_Outcome(failure=str(e))] * len(tasks)
        return self._finish(calls, max((task.size_bytes for task in tasks), default=0))

    def _finish(self, calls: Sequence[ActorFuture], size_bytes: int) -> list[_Outcome]:
        """Wait for calls that each transfer up to so many bytes."""
        within_s = SILENT_S + size_bytes / SLOWEST_BYTES_PER_S
        completed = set(self._executor.wait_for_helpers(calls, within_s))
        silent = _Outcome(failure=f"no response for {within_s:.0f} s")
        return [self._outcome(call) if call in completed else silent for call in calls]

    def _outcome(self, call: ActorFuture) -> _Outcome:
        try:
            return _Outcome(self._executor.result(call), call.payloads)
        except (BillowError, OSError, MemoryError) as e:
            return _Outcome(failure=str(e) or repr(e))

    def _warn(self, shard: int, failure: str) -> None:
        if not self._warned:
            self._warned = True
            log.warning(
                "The node of replay shard %d could not write or read its part of a checkpoint "
                "(%s). The driver did so instead, which is slower. Check that all nodes see the "
                "run folder.",
                *(shard, failure.rstrip(".")),
            )


def _split_reads(files: Sequence[FileSource]) -> Iterator[list[FileSource]]:
    """Divide pieces into calls, in the order in which they are on disk."""
    some: list[FileSource] = []
    for file in sorted(files, key=lambda file: file.location):
        if some and (len(some) == READ_PIECES or _size_bytes([*some, file]) > READ_BYTES):
            yield some
            some = []
        some.append(file)
    yield some


def _size_bytes(files: Sequence[FileSource]) -> int:
    return sum(file.location.size for file in files)


def _read(files: Sequence[FileSource]) -> tuple[Any, ...]:
    """Return why each piece is unreadable or "", and then one payload per piece."""
    failures: list[str] = []
    payloads: list[dict[str, Array] | None] = []
    for file in files:
        try:
            payloads.append(file.read())
            failures.append("")
        except CheckpointError as e:
            payloads.append(None)
            failures.append(str(e.__cause__))
    return (failures, *payloads)
