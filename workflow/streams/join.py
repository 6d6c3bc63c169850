"""Pair the outputs of a main stream with those of its secondary streams, by iteration.

A simulation writes to its streams in turn, and may wait for the reader of each. So all are read
ahead, and one that has filled its window moves on once the other has been silent for a while.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from workflow import streams
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.status import OVER
from workflow.types import StreamState

T = TypeVar("T")


class JoinInput(ABC, Generic[T]):
    """One stream, which may be `window` outputs ahead. Only a `live` one makes its writer wait."""

    def __init__(self, *, window: int, live: bool) -> None:
        self.window = window
        self.live = live
        self.outputs: deque[tuple[int, T]] = deque()  # that have yet to be joined
        self.unread: set[int] | None = None  # if these are known, they may come in any order
        self.read_at = time.monotonic()  # when the newest arrived, or the stream ended
        self.empty_at = 0.0  # up to which no further one has arrived
        self.is_over = False

    @abstractmethod
    def poll(self, writer_at: float) -> tuple[int, T] | None:
        """Return the next iteration and its output, or update `empty_at`; see `note_writer_at`."""

    @abstractmethod
    def state(self) -> StreamState: ...

    def read(self, writer_at: float = -1) -> None:
        now = time.monotonic()
        if self.is_over:
            return
        output = self.poll(writer_at)
        self.is_over = output is None and self.state() in OVER
        if output or self.is_over:
            self.read_at = now
        if output and (self.unread is None or output[0] in self.unread):
            self.outputs.append(output)
            (self.unread or set()).discard(output[0])

    def take(self, number: int) -> T | None:
        for place, (own, output) in enumerate(self.outputs):
            if own == number:
                del self.outputs[place]
                return output
        return None

    def is_silent(self, other: JoinInput[T], seconds: float) -> bool:
        """Return whether it has had nothing for so long after the last news of both streams."""
        return self.empty_at > max(self.read_at, other.read_at) + seconds


@dataclass(frozen=True)
class Join(Generic[T]):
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
        number, output = self.main.outputs.popleft()
        return output, [other.take(number) for other in self.others]

    def _advance(self, other: JoinInput[T]) -> bool:
        """Read towards the main stream's oldest output. Return whether its match is decided."""
        main = self.main
        numbers = [number for number, _ in main.outputs] or [-1]
        if other.unread is not None:
            if numbers[0] in other.unread:
                other.read()
            return other.is_over or numbers[0] not in other.unread
        is_full = len(other.outputs) > other.window
        if not is_full:
            other.read(math.inf if main.is_over else numbers[-1])
        if not main.outputs:
            is_unwanted = main.is_over or (is_full and main.is_silent(other, self.grace_s))
            if other.outputs and other.live and is_unwanted:
                other.outputs.popleft()  # or the simulation would wait for its reader
            return False
        if other.outputs and other.outputs[0][0] < numbers[0]:
            other.outputs.popleft()
            return False
        if other.outputs or other.is_over:
            return True
        if main.is_over:
            return other.is_silent(main, self.last_s)
        return len(main.outputs) > main.window and other.is_silent(main, self.grace_s)

    def is_over(self) -> bool:
        return self.main.is_over and not self.main.outputs
