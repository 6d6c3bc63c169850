"""The outputs of one attempt of a member, in the process that reads or computes them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from workflow import streams
from workflow.data.arrays.digests import digest_of
from workflow.data.types import StreamState
from workflow.errors import NodeLost
from workflow.ingest.ensemble.used_records import UsedRecords
from workflow.streams.openpmd.labels import LABEL, decode_label
from workflow.streams.openpmd.layout_opener import LayoutOpener
from workflow.streams.openpmd.schema import BASE, PATCHES, Layout, stored_type
from workflow.system.output_timer import Pace

SCAN_S = 0.05  # interval between searches for a member's streams


@dataclass(frozen=True, kw_only=True)
class Output:
    """One output of a member, with its own iteration number and time.

    `content` is its `Layout`, or stands for one that a transform actor holds. If that has more
    records than `digest` covers, `whole_digest` covers them all. A feed that computes the member
    gives its `pace` so far.
    """

    iteration: int
    time: float
    digest: str
    parameters: Mapping[str, float]
    content: Any
    whole_digest: str | None = None
    pace: Pace | None = None

    def repeats(self, digest: str) -> bool:
        """Return whether an earlier output with this digest had the same values."""
        return digest in (self.digest, self.whole_digest)

    @classmethod
    def of(cls, layout: Layout, pace: Pace | None = None) -> Output:
        return cls(
            iteration=layout.iteration,
            time=float(layout.attributes.get(BASE + "time", layout.iteration)),
            digest=_digest(layout),
            parameters=decode_label(layout.attributes.get(BASE + LABEL))[1],
            content=layout,
            pace=pace,
        )


class Feed(Protocol):
    """A source of outputs. `poll` returns the next or None; a failure raises BillowError.

    Attributes:
        pid: The process that computes the outputs, unless it is this one or a command.
        empty_at: The `time.monotonic` up to which no further output is known to have arrived.
    """

    pid: int | None
    empty_at: float

    def poll(self) -> Output | None: ...
    def state(self) -> StreamState: ...
    def close(self) -> None: ...


MakeFeed = Callable[[], Feed]  # can be sent to an actor
OpenFeed = Callable[[int, MakeFeed], Feed]  # also receives the member's index


class StreamFeed:
    """Reads a member's stream or files, or its `records`. See `streams.open_reader`."""

    pid: int | None = None

    def __init__(
        self, engine: str, path: Path, *, records: UsedRecords | None = None, **options: Any
    ) -> None:
        self._records = records
        self._reader: Any = streams.open_reader(engine, path, **options)
        self.empty_at = 0.0

    def poll(self) -> Output | None:
        began = time.monotonic()
        arrival = self._reader.poll()
        if arrival is None:
            self.empty_at = began
            return None
        stats = self._reader.stats()
        if stats.get("gaps") or stats.get("missed_before_join"):
            raise NodeLost(
                "its stream skipped outputs; use QueueFullPolicy Block and RendezvousReaderCount 1"
            )
        layout: Layout = self._records.copy(arrival) if self._records else arrival.copy()
        arrival.release()
        return Output.of(layout)

    def note_writer_at(self, iteration: float) -> None:
        """See `StepReader.note_writer_at`."""
        self._reader.note_writer_at(iteration)

    def state(self) -> StreamState:
        state: StreamState = self._reader.state()
        return state

    def close(self) -> None:
        self._reader.close()


class LastOutput:
    """Gives only the last output of another feed, once that has ended."""

    def __init__(self, make: MakeFeed) -> None:
        self._feed = make()
        self._latest: Output | None = None
        self.pid = self._feed.pid
        self.empty_at = 0.0

    def poll(self) -> Output | None:
        until = time.monotonic() + SCAN_S
        while (output := self._feed.poll()) is not None:
            self._latest = output
            if time.monotonic() > until:
                return None
        self.empty_at = self._feed.empty_at
        if self._feed.state() is StreamState.ENDED:
            output, self._latest = self._latest, None
        return output

    def state(self) -> StreamState:
        state = self._feed.state()
        return StreamState.RUNNING if self._latest and state is StreamState.ENDED else state

    def close(self) -> None:
        self._feed.close()


class UsedDigests:
    """Gives the outputs of another feed the digests that a `StreamFeed` of their `records` would.

    A run that computes its members can then resume one that has read their streams, and vice versa.
    """

    def __init__(self, make: MakeFeed, records: UsedRecords) -> None:
        self._feed = make()
        self._records = records
        self._open = LayoutOpener("member")
        self.pid = self._feed.pid
        self.empty_at = 0.0

    def poll(self) -> Output | None:
        output = self._feed.poll()
        self.empty_at = self._feed.empty_at
        if output is None:
            return None
        used = self._records.copy(self._open(output.content))
        return replace(output, digest=_digest(used), whole_digest=output.digest)

    def state(self) -> StreamState:
        return self._feed.state()

    def close(self) -> None:
        self._feed.close()


def _digest(layout: Layout) -> str:
    """Hash an output's records, regardless of the transport that delivered them."""
    return digest_of(
        {
            f"{name}{[int(i) for i in start]}": block.astype(
                stored_type(block.dtype, name), copy=False
            )
            for name, variable in layout.variables.items()
            for start, block in variable.blocks
            if block.size and f"/{PATCHES}/" not in name
        }
    )
