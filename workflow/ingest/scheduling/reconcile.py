"""Order a stream's iterations by arrival, and count the boxes that no transform can use.

Iteration numbers are labels: they may decrease or repeat. The order of a stream is given by
*positions*. A live stream numbers its steps, so readers that join late agree with the others.
Every reader of a file starts at the beginning, so the first to report an iteration fixes its
position.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from workflow.data.progressions import Progressions
from workflow.data.types import Key
from workflow.ingest.messages import IterationInfo
from workflow.state.ledger import PASSED_OVER, BoxOutcome, Ledger

log = logging.getLogger(__name__)

REPEATED = "the iteration number was repeated; only its first occurrence is used"
UNREADABLE = "the iteration could not be read"
UNSENT = "the stream ended before its writer had sent it"


def stream_generation(stream: str) -> int:
    """Return the restart generation in a stream name: 1 for "khi", 2 for "khi#2"."""
    return int(stream.partition("#")[2] or 1)


class ArrivalOrder:
    """The iterations that readers reported of one stream.

    Args:
        foreign: The writer keeps no journal in this run, so missed iterations are counted here.
            Each is assumed to have as many boxes as the largest one that was seen.
    """

    def __init__(self, stream: str, ledger: Ledger, *, foreign: bool) -> None:
        self._stream = stream
        self._ledger = ledger
        self._foreign = foreign
        self.counts_before_join = True  # False if a resumed run has accounted for that time
        self.first = Progressions()  # iteration number -> position of its first occurrence
        self._in_file: dict[tuple[int, int], int] = {}  # (repeated number, occurrence) -> position
        self._repeats: set[int] = set()  # positions
        self._unassigned: dict[int, list[int]] = {}  # iteration number -> box indices
        self._steps = Progressions()  # of a live stream, as its writer counts them
        self._first_step = self._last_step = 0
        self._leading = 0  # unreadable steps before the first readable one
        self._boxes = 0  # of the largest iteration
        self._given = 0  # outputs that the writer had been given when the stream ended, if known
        self.unreadable_count = 0

    def report(self, info: IterationInfo) -> int:
        """Record an iteration that a reader found, and return its position."""
        number = info.number
        position = self._position_in_file(info) if info.position is None else info.position
        if number not in self.first:
            self.first.add(number, position)
            self._unassigned[number] = [box.index for box in info.boxes]
        elif position != self.first[number] and position not in self._repeats:
            if not self._repeats:
                log.warning("Stream '%s', iteration %d: %s.", self._stream, number, REPEATED)
            self._repeats.add(position)
            self._ledger.unnumbered[self._stream, BoxOutcome.DROPPED, REPEATED] += len(info.boxes)
        self._boxes = max(self._boxes, len(info.boxes))
        if not self._steps:
            self._leading = self.unreadable_count
        if self._foreign:
            for step in info.steps:
                self._first_step = min(self._first_step, step) if self._steps else step
                self._last_step = max(self._last_step, step)
                self._steps.add(step)
        self._count_missed()
        return position

    def _position_in_file(self, info: IterationInfo) -> int:
        """Return the position that an earlier report fixed, or else the next free one."""
        next_free = len(self.first) + len(self._in_file)
        if info.occurrence == 1:
            return self.first.get(info.number, next_free)
        return self._in_file.setdefault((info.number, info.occurrence), next_free)

    def is_repeat(self, position: int) -> bool:
        """Return whether an earlier iteration had the same number."""
        return position in self._repeats

    def assigned(self, number: int) -> None:
        """Note that an iteration's boxes are accounted for elsewhere from now on."""
        self._unassigned.pop(number, None)

    def unassigned(self) -> Iterator[Key]:
        """Yield the boxes that a reader saw and that were never assigned to one."""
        for number, boxes in self._unassigned.items():
            yield from (Key(self._stream, number, box) for box in boxes)

    def unreadable(self, total: int) -> None:
        """Note that one reader has failed to read this many iterations so far."""
        self.unreadable_count = max(self.unreadable_count, total)
        self._count_missed()

    def ended_after(self, outputs: int) -> None:
        """Note that the stream is over, and how many outputs its writer had been given."""
        self._given = outputs
        self._count_missed()

    def _count_missed(self) -> None:
        if not self._foreign:
            return
        gaps = self._last_step - self._first_step + 1 - len(self._steps) if self._steps else 0
        before = max(0, self._first_step - self._leading)
        if self._steps:
            unsent = max(0, self._given - 1 - self._last_step)
        else:
            unsent = self._given * self.counts_before_join
        unreadable = self.unreadable_count - self._leading  # they lie in the gaps, or after them
        missed = {
            (BoxOutcome.BEFORE_JOIN, ""): before * self.counts_before_join,
            (BoxOutcome.LOST, PASSED_OVER): max(0, gaps - unreadable),
            (BoxOutcome.LOST, UNSENT): max(0, unsent - max(0, unreadable - gaps)),
            (BoxOutcome.LOST, UNREADABLE): self.unreadable_count,
        }
        for (outcome, why), iterations in missed.items():
            self._ledger.unnumbered[self._stream, outcome, why] = iterations * max(1, self._boxes)
