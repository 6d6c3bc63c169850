"""Order a stream's iterations by arrival, and count the boxes that no transform can use.

Iteration numbers are labels: they may decrease or repeat. The order of a stream is given by
*positions*. A live stream numbers its steps or outputs, so readers that join late agree with the
others. Every reader of a file starts at the beginning, so the first to report an iteration fixes
its position.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping

from workflow.data.progressions import Progressions
from workflow.data.types import Key
from workflow.ingest.messages import IterationInfo
from workflow.state.ledger import PASSED_OVER, UNCOUNTED, BoxOutcome, Ledger
from workflow.streams.sst.step_range import Bookmark

log = logging.getLogger(__name__)

REPEATED = "the iteration number was repeated; only its first occurrence is used"
UNREADABLE = "the iteration could not be read"
WENT_BY = "the run was away, and the writer no longer had it"
UNSENT = "the stream ended before its writer had sent it"


def stream_generation(stream: str) -> int:
    """Return the restart generation in a stream name: 1 for "khi", 2 for "khi#2"."""
    return int(stream.partition("#")[2] or 1)


class ArrivalOrder:
    """The iterations that readers reported of one stream.

    Args:
        foreign: The writer keeps no journal in this run, so missed iterations are counted here.
            Each is assumed to have as many boxes as the largest one that was seen.

    Attributes:
        opening: That of the stream's writer, if it counts its outputs.
    """

    def __init__(self, stream: str, ledger: Ledger, *, foreign: bool) -> None:
        self._stream = stream
        self._ledger = ledger
        self._foreign = foreign
        self.counts_before_join = True  # False if a resumed run has accounted for that time
        self.start: int | None = None  # the first output that the preceding generation lacks
        self.opening = ""
        self._previous: Bookmark | None = None  # where the preceding generation has ended
        self._went_by: int | None = 0  # outputs of other openings since then; None if unknown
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

    @property
    def _is_reached(self) -> bool:
        return bool(self.opening or self.first)

    def follow(self, previous: Bookmark | None) -> None:
        """Go on where the preceding generation has ended, before the writer is found."""
        self._previous = previous

    def hand_over(self, iteration: int) -> Bookmark | None:
        """Return where the next generation goes on, given the last iteration of this one."""
        if self._previous is not None and not self._is_reached:  # it counts from there again
            self._went_by = 0
            self._count_missed()
        return self.bookmark_after(iteration)

    def count_since(self, openings: Mapping[str, int], reached: str | None = None) -> None:
        """Count what has gone by between the generations.

        Args:
            openings: See `StepRange.openings`.
            reached: The opening that this generation reads, once it is found.
        """
        self.opening = reached if reached and reached in openings else ""
        if (previous := self._previous) is not None:
            self.start = previous.wanted_of(self.opening) if self.opening else None
            self._went_by = previous.outputs_since(openings, but=self.opening)
            self._count_missed()

    def bookmark_after(self, iteration: int) -> Bookmark | None:
        """Return how far the run has come with an iteration, or None if the writer cannot tell."""
        if not self._is_reached:
            return self._previous
        if not self.opening:
            return None
        return Bookmark(self.opening, self.next_after(iteration), self._boxes_of_unseen())

    def _boxes_of_unseen(self) -> int:
        return self._boxes or (self._previous.boxes if self._previous else 1)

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

    def next_after(self, iteration: int) -> int:
        """Return the number of the first output that is not covered with an iteration."""
        if iteration in self.first:
            covered = self.first[iteration] + 1
        else:
            covered = self._first_step if self.start is None else self.start
        has_rest = bool(self._steps) and covered <= self._last_step
        return covered if has_rest else max(covered, self._given)

    def lacks(self, outputs: int) -> bool:
        """Return whether a writer that was given so many outputs has some that none has seen."""
        return outputs > (self._last_step + 1 if self._steps else self.start or 0)

    def _count_missed(self) -> None:
        if not self._foreign:
            return
        self._ledger.unnumbered.pop((self._stream, BoxOutcome.LOST, UNCOUNTED), None)
        for key, boxes in self._missed().items():
            self._ledger.unnumbered[key] = boxes

    def unnumbered_until(self, iteration: int) -> dict[tuple[str, BoxOutcome, str], int]:
        """Return `Ledger.unnumbered` without what a resume from this iteration counts again."""
        everything = self._ledger.unnumbered
        bookmark = self.bookmark_after(iteration)
        if bookmark is None:
            return dict(everything)
        last = stream_generation(self._stream) - (not self._is_reached)
        kept = {key: n for key, n in everything.items() if stream_generation(key[0]) <= last}
        return kept | self._missed(bookmark.next) if self._is_reached else kept

    def _missed(self, until: int | None = None) -> dict[tuple[str, BoxOutcome, str], int]:
        """Return the entries of `Ledger.unnumbered` for all outputs, or those below a number."""
        start = self.start or 0
        first, end = (self._first_step, self._last_step + 1) if self._steps else (start, start)
        until = max(end, self._given) if until is None else until
        gaps = end - first - len(self._steps)
        if until < end:
            gaps -= sum(step not in self._steps for step in range(max(first, until), end))
        before = max(0, min(first, until) - start - self._leading)
        is_counted = self.counts_before_join or self._previous is not None
        unsent = max(0, until - end) if self._steps or is_counted else 0
        unreadable = self.unreadable_count - self._leading  # they lie in the gaps, or after them
        is_late = self.start is not None
        missed = {
            (BoxOutcome.BEFORE_JOIN, ""): before * (is_counted and not is_late),
            (BoxOutcome.LOST, WENT_BY): before * is_late,
            (BoxOutcome.LOST, PASSED_OVER): max(0, gaps - unreadable),
            (BoxOutcome.LOST, UNSENT): max(0, unsent - max(0, unreadable - gaps)),
            (BoxOutcome.LOST, UNREADABLE): self.unreadable_count,
        }
        boxes = {(self._stream, *key): n * self._boxes_of_unseen() for key, n in missed.items()}
        if self._went_by is None:
            boxes[self._stream, BoxOutcome.LOST, UNCOUNTED] = 0
        elif self._previous is not None:
            boxes[self._stream, BoxOutcome.LOST, WENT_BY] += self._went_by * self._previous.boxes
        return boxes
