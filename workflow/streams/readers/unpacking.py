"""Give out the outputs of a burst one at a time, in the process that uses them.

Billow's writers number their outputs, and may repeat some for another reader. Those are skipped.
"""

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
        wanted: The number of the first output to give out, unless any will do.
    """

    def __init__(self, stream: str, wanted: int | None) -> None:
        self._stream = stream
        self._warnings = StreamWarnings(stream)
        self._step: PackedArrival | None = None
        self._first: Iteration | None = None  # of the burst; the others need no parsing
        self._waiting: deque[Layout] = deque()
        self._held: Iteration | None = None
        self._next = wanted  # the least number that is new
        self._number = 0  # of the first waiting output
        self._counts = {"iterations": 0, "gaps": 0, "missed_before_join": 0}  # of numbered outputs

    def poll[A: PackedArrival](
        self, poll_step: Callable[[], A | None], step_stats: Callable[[], Mapping[str, float]]
    ) -> A | Iteration | None:
        """Return the next output of the burst, or else the first new one of the next steps."""
        require_released(self._stream, self._held)
        while not self._waiting:
            step = poll_step()
            if step is None or "output" not in step_stats():
                return step
            self._number = int(step_stats()["output"])
            if not step.is_burst and self._number >= (self._next or 0):
                self._count_output()
                return step
            if step.is_burst and not self._load(step):
                return None
            while self._waiting and self._number < (self._next or 0):
                self._waiting.popleft()
                self._number += 1
            if not self._waiting:
                step.release()
        assert self._first is not None
        self._count_output()
        layout = self._waiting.popleft()
        self._held = self._first.repeated(LayoutStep(layout), layout.iteration, self._released)
        self._held.read_stamp()
        return self._held

    def _count_output(self) -> None:
        missed = "gaps" if self._counts["iterations"] else "missed_before_join"
        self._counts[missed] += self._number - (self._next or 0)
        self._counts["iterations"] += 1
        self._next = self._number = self._number + 1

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
        """Return a reader's counters as if each output had had a step of its own.

        The `position` and the `step` of a numbered output are its number. So many outputs are
        `following` it in its burst.
        """
        if not self._counts["iterations"]:
            return of_steps
        latest = (self._next or 0) - 1
        stats = {**of_steps, **self._counts, "position": latest, "step": latest}
        stats["following"] = len(self._waiting)
        if self._held is not None:
            stats["last_iteration"] = self._held.iteration
        return stats

    def close(self) -> None:
        """Discard the rest of the burst."""
        self._waiting.clear()
        if self._held is not None:
            self._held.release()
