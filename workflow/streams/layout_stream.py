"""An in-process stream of openPMD layouts, which keep any code's geometry and attributes."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from workflow.streams.openpmd.iteration import BASE, Iteration
from workflow.streams.openpmd.layout import LayoutStep
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.types import StreamState


class LayoutStream:
    """Delivers layouts with increasing iteration numbers to every reader, in one thread."""

    def __init__(self, *, readers: int, queue: int) -> None:
        self._expected, self._limit = readers, queue
        self.readers: list[LayoutReader] = []
        self.state = StreamState.RUNNING  # what readers see once their queue is empty

    def full(self) -> bool:
        """Return whether the writer must wait, also for the initial readers."""
        sizes = [len(reader.queue) for reader in self.readers]
        return self._expected > 0 or max(sizes, default=self._limit) >= self._limit

    def put(self, layout: Layout) -> None:
        """Publish a layout, whose arrays must not change afterwards."""
        for reader in self.readers:
            reader.queue.append(layout)

    def reader(self, name: str) -> LayoutReader:
        """Add a reader, which receives the layouts that are put from now on."""
        self._expected -= 1
        self.readers.append(LayoutReader(self, name))
        return self.readers[-1]


class LayoutReader:
    """The `StreamReader` of a `LayoutStream`."""

    def __init__(self, stream: LayoutStream, name: str) -> None:
        self.name, self._stream = name, stream
        self.queue: deque[Layout] = deque()
        self._notices, self._state = StreamWarnings(name), StreamState.RUNNING
        self._stats = {"iterations": 0.0, "bytes_read": 0.0, "gaps": 0.0, "last_iteration": -1.0}

    def poll(self) -> Iteration | None:
        if not self.queue:
            self._state = self._stream.state
            return None
        layout = self.queue.popleft()
        self._stats["iterations"] += 1
        self._stats["position"] = self._stats["last_iteration"] = float(layout.iteration)
        return Iteration(
            LayoutStep(layout),
            stream=self.name,
            number=layout.iteration,
            base=BASE,
            hosts=(),
            on_release=lambda: None,
            notices=self._notices,
            fresh=True,
        )

    def state(self) -> StreamState:
        return self._state

    def close(self) -> None:
        self._stream.readers = [reader for reader in self._stream.readers if reader is not self]

    def stats(self) -> Mapping[str, float]:
        return self._stats
