"""Give out the outputs of a burst one at a time, in the process that uses them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Protocol

from workflow.errors import StreamBroken
from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.iteration import Iteration, open_layout
from workflow.streams.openpmd.layout import LayoutStep
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.readers.held import require_released


class PackedArrival(Protocol):
    """An iteration that may be a burst."""

    @property
    def is_burst(self) -> bool: ...
    def copy(self) -> Layout: ...
    def release(self) -> None: ...


class Unpacker:
    """Copies a burst in one transfer, and holds its step until its last output is released.

    Args:
        stream: Value of `Frame.stream` in the frames that are read.
    """

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._warnings = StreamWarnings(stream)
        self._step: PackedArrival | None = None
        self._first: Iteration | None = None  # of the burst; the others need no parsing
        self._waiting: deque[Layout] = deque()
        self._held: Iteration | None = None
        self._place = 0  # of the latest output in its step
        self._followers = 0  # in all steps so far

    def poll[A: PackedArrival](self, poll_step: Callable[[], A | None]) -> A | Iteration | None:
        """Return the next output of the burst, or else the first one of the next step."""
        require_released(self._stream, self._held)
        if not self._waiting:
            step = poll_step()
            if step is None:
                return None
            self._place = -1 if step.is_burst else 0
            if not step.is_burst:
                return step
            if not self._load(step):
                return None
        assert self._first is not None
        layout = self._waiting.popleft()
        self._place += 1
        self._followers += self._place > 0
        self._held = self._first.repeated(LayoutStep(layout), layout.iteration, self._released)
        self._held.read_stamp()
        return self._held

    def _load(self, step: PackedArrival) -> bool:
        """Return False if the writer has died, which the reader's state then shows."""
        try:
            self._waiting += bursts.split(step.copy())
        except StreamBroken:
            return False
        finally:
            if not self._waiting:
                step.release()
        self._step = step
        first = self._waiting[0]
        self._first = open_layout(first, self._stream, self._warnings, hosts=first.hosts)
        return True

    def _released(self) -> None:
        self._held = None
        if not self._waiting and self._step is not None:
            self._step.release()

    def stats(self, of_steps: Mapping[str, float]) -> Mapping[str, float]:
        """Return a reader's counters as if each output had had a step of its own."""
        if not (self._followers or self._waiting):
            return of_steps
        stats = dict(of_steps)
        stats["iterations"] += self._followers
        stats["position"] -= len(self._waiting)
        stats["step"] += self._place
        stats["following"] = len(self._waiting)
        if self._held is not None:
            stats["last_iteration"] = self._held.iteration
        return stats

    def close(self) -> None:
        """Discard the rest of the burst."""
        self._waiting.clear()
        if self._held is not None:
            self._held.release()
