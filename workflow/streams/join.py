"""Pair the outputs of a main stream with those of its secondary streams, by iteration.

A simulation writes to its streams in turn, and may wait for the reader of each. So all are read
ahead, and one that has filled its window moves on once the other has been silent for a while.
Runs, ensembles and the offline commands all decide by `Join`, and differ only in how they read.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from workflow import streams
from workflow.data.types import StreamState
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.status import OVER


class Waiting[T](NamedTuple):
    """An output that has yet to be joined."""

    number: int
    output: T
    arrived_at: float


class JoinInput[T]:
    """One stream, which may be `window` outputs ahead. Only a `live` one makes its writer wait."""

    def __init__(self, *, window: int, live: bool) -> None:
        self.window = window
        self.live = live
        self.outputs: deque[Waiting[T]] = deque()
        self.unread: set[int] | None = None  # if these are known, they may come in any order
        self.read_at = time.monotonic()  # when the newest arrived, or the stream ended
        self.empty_at = 0.0  # up to which no further one has arrived
        self.is_over = False

    def read(self, writer_at: float = -1) -> None:
        """Ask for the next output, which may be added now or later; see `note_writer_at`."""

    def add(self, number: int, output: T) -> None:
        self.read_at = time.monotonic()
        if self.unread is None or number in self.unread:
            self.outputs.append(Waiting(number, output, self.read_at))
            (self.unread or set()).discard(number)

    def end(self) -> None:
        self.is_over = True
        self.read_at = time.monotonic()

    def take(self, number: int) -> T | None:
        for place, waiting in enumerate(self.outputs):
            if waiting.number == number:
                del self.outputs[place]
                return waiting.output
        return None

    def is_silent(self, since: float, seconds: float) -> bool:
        """Return whether it has had nothing for so long after a time and after its last output."""
        return self.empty_at > max(self.read_at, since) + seconds


class PolledInput[T](JoinInput[T], ABC):
    """A stream that is read in the calling process."""

    @abstractmethod
    def poll(self, writer_at: float) -> tuple[int, T] | None:
        """Return the next iteration and its output, or update `empty_at`."""

    @abstractmethod
    def state(self) -> StreamState: ...

    def read(self, writer_at: float = -1) -> None:
        if self.is_over:
            return
        if found := self.poll(writer_at):
            self.add(*found)
        elif self.state() in OVER:
            self.end()


@dataclass(frozen=True)
class Join[T]:
    """Waits `grace_s` for a silent stream if a window is full, and `last_s` after the main one."""

    main: JoinInput[T]
    others: Sequence[JoinInput[T]]
    grace_s: float = math.inf
    last_s: float = math.inf

    def list_outputs(
        self, paths: Sequence[Path], layout: SourceLayout | None, follow: bool
    ) -> None:
        """Let the outputs of these files come in any order, unless more may be written."""
        found = [streams.describe(paths[0], layout=layout), *map(streams.describe, paths[1:])]
        if not follow or all(series.finished for series in found):
            for other, series in zip(self.others, found[1:], strict=True):
                other.unread = {*series.iterations} & {*found[0].iterations}

    def poll(self) -> tuple[T, list[T | None]] | None:
        """Return the next main output, and each other stream's if it has one; or None for now."""
        if len(self.main.outputs) <= self.main.window:
            self.main.read()
        is_decided = [*map(self._advance, self.others)]
        if not (self.main.outputs and all(is_decided)):
            return None
        number, output, _ = self.main.outputs.popleft()
        return output, [other.take(number) for other in self.others]

    def _advance(self, other: JoinInput[T]) -> bool:
        """Read towards the main stream's oldest output. Return whether its match is decided."""
        main = self.main
        numbers = [waiting.number for waiting in main.outputs] or [-1]
        if other.unread is not None:
            if numbers[0] in other.unread:
                other.read()
            return other.is_over or numbers[0] not in other.unread
        _discard_passed(other, numbers)
        if self._make_room(other, numbers):
            other.read(math.inf if main.is_over else numbers[-1])
            _discard_passed(other, numbers)
        if not main.outputs:
            return False
        if other.outputs or other.is_over:
            return True
        if main.is_over:
            return other.is_silent(main.read_at, self.last_s)
        if len(main.outputs) <= main.window:
            return False
        successor = main.outputs[min(1, main.window)]  # the match was written before this one
        return other.is_silent(successor.arrived_at, self.grace_s)

    def _make_room(self, other: JoinInput[T], numbers: list[int]) -> bool:
        """Return whether a stream may be read, after discarding what would block its writer."""
        if not other.live:
            return len(other.outputs) <= other.window
        ahead = [waiting.number for waiting in other.outputs if waiting.number not in numbers]
        is_full = len(ahead) > other.window
        is_blocking = is_full and self.main.is_silent(other.read_at, self.grace_s)
        if ahead and (is_blocking or self.is_over()):
            other.take(ahead[0])
            return True
        return not is_full

    def is_over(self) -> bool:
        return self.main.is_over and not self.main.outputs


def _discard_passed[T](other: JoinInput[T], numbers: list[int]) -> None:
    """Discard the outputs that precede those of the main stream with these numbers."""
    while other.outputs:
        oldest = other.outputs[0].number
        if oldest >= numbers[0] or oldest in numbers:
            return
        other.outputs.popleft()
