"""Read the records of a secondary stream for the boxes of the main stream.

The main stream's boxes divide these records as if it had written them; see `Iteration.read_joined`.
An ensemble has its readers do the same, by marking them in the merged output.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from workflow.data.arrays.ranges import Draw
from workflow.data.protocols import Transform
from workflow.data.types import Box, Dropped, Frame
from workflow.data.windows import Instant
from workflow.ingest import chain as chains
from workflow.streams.openpmd.iteration import Iteration, MainOutput, open_layout, records_to_copy
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.readers.proxy import ProxyArrival


@dataclass(frozen=True)
class SecondaryOutput:
    """An open or copied output, with the `interval` of its frames."""

    arrival: Iteration | ProxyArrival
    chain: Sequence[Transform]
    interval: Instant | None

    def copy(self, stream: str, warnings: StreamWarnings) -> SecondaryOutput:
        """Copy what the chain uses, and the positions that assign its particles to boxes."""
        used = chains.offered_records(self.chain, self.arrival.offers())
        copied = self.arrival.copy(records_to_copy(used, self.arrival.offers()))
        return replace(self, arrival=open_layout(copied, stream, warnings))

    def read(
        self, main: MainOutput, boxes: Sequence[Box], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        """Return a frame for each of some main boxes, with the used records that those lack."""
        in_main = chains.offered_records(self.chain, main.records)
        used = chains.offered_records(self.chain, self.arrival.offers())
        records = [record for record in used if record not in in_main]
        frames = self.arrival.read_joined(main, boxes, records, draw) if boxes else []
        return [replace(f, interval=self.interval) if isinstance(f, Frame) else f for f in frames]
