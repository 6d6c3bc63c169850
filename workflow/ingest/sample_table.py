"""What the driver learns of the samples of one iteration: a few columns, and no object for each."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any

from workflow.ingest import moments
from workflow.ingest.moments import SampleMoments


class SampleTable:
    """The samples or frames that one call has made.

    Attributes:
        boxes: Their indices.
        fingerprints: Of the frames that they were read as; see `workflow.scoring.fingerprints`.
        moments: Of each, or none if they were not measured.
    """

    __slots__ = ("boxes", "fingerprints", "moments")

    def __init__(
        self, boxes: Iterable[int] = (), marks: Iterable[int] = (), moments: Any = None
    ) -> None:
        self.boxes = [*boxes]
        self.fingerprints = [*marks]
        self.moments: Any = [] if moments is None else moments

    def __len__(self) -> int:
        return len(self.boxes)

    def __reduce__(self) -> tuple[Any, ...]:
        return SampleTable, (self.boxes, self.fingerprints, moments.packed(self.moments))


def boxes_in(tables: Iterable[SampleTable]) -> list[int]:
    """Return the box indices of all tables."""
    return [*chain.from_iterable(table.boxes for table in tables)]


def moments_by_box(tables: Iterable[SampleTable]) -> SampleMoments:
    """Return the samples' moments in the order of their boxes, whichever actors made them."""
    measured = [table for table in tables if len(table.moments)]
    boxes = boxes_in(measured)
    order = sorted(range(len(boxes)), key=boxes.__getitem__)
    return moments.joined([table.moments for table in measured], order)
