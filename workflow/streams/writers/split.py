"""Split a simulation's output across streams, as PIConGPU does for radiation."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence

from workflow.data.protocols import StreamWriter
from workflow.data.types import Frame, Missed
from workflow.streams.openpmd.schema import OFF_GRID
from workflow.streams.writers.context import WriterContext


def is_radiation(component: str) -> bool:
    """Return whether a component belongs to PIConGPU's radiation plugin."""
    return component.split("/")[0] in OFF_GRID


def is_not_radiation(component: str) -> bool:
    return not is_radiation(component)


class SplitWriter(WriterContext):
    """A `StreamWriter` that routes components to several writers.

    Args:
        *writers: (writer, predicate) pairs, written in order. Each writer receives the components
            whose names match its predicate, and is skipped if there are none. `stats` reports the
            first writer.
    """

    def __init__(self, *writers: tuple[StreamWriter, Callable[[str], bool]]) -> None:
        self._writers = writers

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish one iteration."""
        for writer, takes in self._writers:
            parts = [
                dataclasses.replace(f, arrays={n: a for n, a in f.arrays.items() if takes(n)})
                for f in frames
            ]
            if any(part.arrays for part in parts):
                writer.put(parts)

    def missed(self) -> list[Missed]:
        """Return the iterations dropped or lost on any stream since the last call."""
        return [missed for writer, _ in self._writers for missed in writer.missed()]

    def stop_waiting(self) -> None:
        for writer, _ in self._writers:
            writer.stop_waiting()

    def close(self) -> None:
        """Close all streams."""
        for writer, _ in self._writers:
            writer.close()

    def abandon(self) -> None:
        """Abort all streams."""
        for writer, _ in self._writers:
            writer.abandon()

    def stats(self) -> Mapping[str, float]:
        """Return the counters of the first stream."""
        return self._writers[0][0].stats()
