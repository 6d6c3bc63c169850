"""Assign samples to replay shards, micro-batches to learners, and iterations to validation.

See `assignments` for the assignment of boxes to readers.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any

from workflow.data.types import Box


class ShardGroups:
    """The replay shards of a run, divided among their servers. A node has one server.

    Attributes:
        members: The shards of each group.
        group_of: The group of each shard.
    """

    def __init__(self, members: Iterable[Iterable[int]]) -> None:
        self.members = [tuple(shards) for shards in members]
        self.group_of = {shard: i for i, shards in enumerate(self.members) for shard in shards}

    @classmethod
    def of(cls, shards: int | ShardGroups) -> ShardGroups:
        """Return the given groups, or one for each of so many shards."""
        return cls([shard] for shard in range(shards)) if isinstance(shards, int) else shards

    def __len__(self) -> int:
        return len(self.members)

    @property
    def shards(self) -> int:
        """The number of shards in all groups."""
        return len(self.group_of)

    def group_for(self, box: int, shards: Mapping[int, int]) -> int:
        """Return the group that receives a box, given the shard of each."""
        return self.group_of[shards[box]]

    def groups_for(self, boxes: Iterable[int], shards: Mapping[int, int]) -> list[int]:
        """Return the groups that receive any of these boxes, in ascending order."""
        return sorted({self.group_for(box, shards) for box in boxes})


class WindowGroups(ShardGroups):
    """The actors that hold a run's time windows, which take the frames in place of the servers."""

    def __init__(self, count: int) -> None:
        super().__init__([index] for index in range(count))

    def group_for(self, box: int, shards: Mapping[int, int]) -> int:
        return box % len(self.members)


class ShardMap(Mapping[int, int]):
    """The replay shard of each box of an iteration, by box index.

    Args:
        boxes: The indices, in ascending order. As a range, they take no room in a message.
        first: The shard of the first. The others follow in rotation.
        shards: The number of shards.
    """

    def __init__(self, boxes: Sequence[int], first: int, shards: int) -> None:
        self._boxes = boxes
        self._first = first
        self._shards = shards

    def __reduce__(self) -> tuple[Any, ...]:
        return ShardMap, (self._boxes, self._first, self._shards)

    def __getitem__(self, box: int) -> int:
        boxes = self._boxes
        place = box - boxes.start if isinstance(boxes, range) else bisect_left(boxes, box)
        if not 0 <= place < len(boxes) or boxes[place] != box:
            raise KeyError(box)
        return (self._first + place) % self._shards

    def __iter__(self) -> Iterator[int]:
        return iter(self._boxes)

    def __len__(self) -> int:
        return len(self._boxes)


def shard_of(stream: str, iteration: int, place: int, shards: int) -> int:
    """Return the replay shard of the box at rank `place` in an iteration.

    Neighbouring boxes go to different shards, and the first shard varies with the iteration, so
    every shard sees every producer and region. A robust rule would treat the gradients of a shard
    that saw only one region as Byzantine.
    """
    turn = zlib.crc32(f"{stream}/{iteration}".encode())
    return (turn + place) % shards


def shards_of(stream: str, iteration: int, boxes: Iterable[Box], shards: int) -> ShardMap:
    """Return the replay shard of each box of an iteration."""
    indices: Sequence[int] = sorted(map(attrgetter("index"), boxes))
    if indices and indices[-1] - indices[0] == len(indices) - 1:
        indices = range(indices[0], indices[-1] + 1)
    return ShardMap(indices, shard_of(stream, iteration, 0, shards), shards)


def assign_micro_batches(step: int, learners: Sequence[str], parts: int) -> dict[str, int]:
    """Return each learner's micro-batch index, which rotates by one per training step.

    With fewer learners than micro-batches, some are left out of the step. With more, some are
    computed more than once. Only robust rules use it that way.
    """
    return {name: (i + step) % parts for i, name in enumerate(sorted(learners))}


def is_held_out(ordinal: int, every: int) -> bool:
    """Return whether the n-th iteration may be held out: the middle one of each `every`."""
    return every > 0 and ordinal % every == every // 2
