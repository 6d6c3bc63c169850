"""One simulation, several streams: as PIConGPU, whose radiation has a stream of its own."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence

from workflow.protocols import StreamWriter
from workflow.streams.openpmd.schema import OFF_GRID
from workflow.streams.writer_context import WriterContext
from workflow.types import Frame, Missed


def is_radiation(component: str) -> bool:
    """Whether PIConGPU's radiation plugin writes it: amplitudes, and what says where and when."""
    return component.split("/")[0] in OFF_GRID


def is_not_radiation(component: str) -> bool:
    return not is_radiation(component)


class SplitWriter(WriterContext):
    """The producer's end of all; see `StreamWriter`.

    An iteration is put on one stream after the other, each with the components that it `takes`, and
    only on those that there is something for. The first stream is the one that counts.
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
        """Iterations that no reader of a stream gets."""
        return [missed for writer, _ in self._writers for missed in writer.missed()]

    def stop_waiting(self) -> None:
        for writer, _ in self._writers:
            writer.stop_waiting()

    def close(self) -> None:
        """Say goodbye on all."""
        for writer, _ in self._writers:
            writer.close()

    def abandon(self) -> None:
        """Leave all without a goodbye."""
        for writer, _ in self._writers:
            writer.abandon()

    def stats(self) -> Mapping[str, float]:
        """Of the first stream."""
        return self._writers[0][0].stats()
