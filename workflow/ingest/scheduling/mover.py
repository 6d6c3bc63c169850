"""Move the stored frames of new samples from their reader's node to that of their replay shard.

A frame that several samples share goes to the shard of the first, so the cluster keeps it once.
Validation samples are spread in the same way. Only frames that a sample needs are moved, and an
iteration enters replay once they have arrived, so `transforms.prefetch` bounds what a reader's node
holds. If a move fails twice, its frames stay where they are.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.data.arrays import stored
from workflow.data.arrays.stored import Source
from workflow.errors import BillowError
from workflow.ingest.detached import DetachedList
from workflow.ingest.messages import Pack
from workflow.ingest.partition import ShardGroups
from workflow.runtime.dispatcher import DriverContext

log = logging.getLogger(__name__)

ATTEMPTS = 2


@dataclass
class Moves:
    """The moves of one iteration."""

    done: Callable[[], None]
    pending: int = 0


class FrameMover:
    """Starts and tracks the moves of stored frames."""

    def __init__(self, driver: DriverContext, groups: ShardGroups) -> None:
        self._driver = driver
        self._groups = groups
        self._warned = False

    def start(
        self, packs: Sequence[Pack], shards: Mapping[int, int], done: Callable[[], None]
    ) -> Moves:
        """Move the frames of an iteration that no earlier one has claimed.

        Args:
            packs: Its lists of samples.
            shards: The replay shard of each box, by index.
            done: Called when the last move has ended, unless there was none.
        """
        targets: dict[Source, int] = {}
        for entry in (entry for pack in packs for entry in pack.values()):
            for source, box in _sources_and_boxes(entry):
                if source.shard is None and source not in targets:
                    targets[source] = shards[box]
        by_group: dict[int, list[Source]] = defaultdict(list)
        for source, shard in targets.items():
            by_group[self._groups.group_of[shard]].append(source)
        moves = Moves(done)
        for group, sources in by_group.items():
            self._move(moves, sources, self._groups.members[group][0], ATTEMPTS)
        return moves

    def _move(self, moves: Moves, sources: Sequence[Source], shard: int, attempts: int) -> None:
        def ended(_: object) -> None:
            moves.pending -= 1
            if not moves.pending:
                moves.done()

        def failed(error: BillowError) -> None:
            if attempts > 1:
                self._move(moves, sources, shard, attempts - 1)
            elif not self._warned:
                self._warned = True
                log.warning("Frames could not be moved to the node of shard-%d: %s", shard, error)
            ended(None)

        call = self._driver.executor.move(sources, shard)
        if call is not None:
            moves.pending += 1
            self._driver.dispatcher.expect(call, ended, failed, within_s=self._driver.patience_s)


def _sources_and_boxes(entry: Any) -> Iterator[tuple[Source, int]]:
    """Yield the sources of a list of samples, each with a box. A plain reference has none."""
    if isinstance(entry, DetachedList):
        yield from ((entry.sources[piece], box) for piece, box in entry.boxes.items())
    elif isinstance(entry, list):
        for sample in entry:
            pieces = stored.pieces_in(sample.arrays.values())
            yield from ((piece.source, sample.box.index) for piece in pieces)
