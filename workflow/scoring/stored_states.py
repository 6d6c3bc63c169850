"""A bounded choice among the states of the data, from which rollouts can start."""

from __future__ import annotations

import bisect
import zlib
from collections.abc import Hashable, Mapping
from typing import NamedTuple

from workflow.data.types import Array

TRIED = 32  # states, or up to twice as many if there are so many trajectories
TRIED_BYTES = 2**24  # of their inputs together; one is always kept


class State(NamedTuple):
    """The inputs of a model step, and its true output."""

    inputs: Mapping[str, Array]
    truth: Array


class StoredStates:
    """Prefers the first state of each trajectory. The order of arrival does not matter."""

    def __init__(self) -> None:
        self._kept: list[tuple[bool, int, State]] = []

    def offer(self, state: State, place: Hashable, *, is_first: bool) -> None:
        rank = zlib.crc32(repr(place).encode())
        if any(rank == kept for _, kept, _ in self._kept):
            return
        bisect.insort(self._kept, (not is_first, rank, state), key=lambda entry: entry[:2])
        size_bytes = sum(array.nbytes for array in state.inputs.values())
        firsts = sum(not is_later for is_later, _, _ in self._kept)
        most = min(max(TRIED, firsts), 2 * TRIED, TRIED_BYTES // max(1, size_bytes))
        del self._kept[max(1, most) :]

    def alike(self) -> list[State]:
        """Return those that have the shapes of the preferred one, and so form a batch."""
        shapes = [{n: a.shape for n, a in state.inputs.items()} for _, _, state in self._kept]
        return [entry[2] for entry, own in zip(self._kept, shapes, strict=True) if own == shapes[0]]
