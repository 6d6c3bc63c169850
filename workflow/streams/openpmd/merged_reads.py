"""Merge the reads of many small boxes, and divide those that would move much else.

Engines search all blocks of a variable for each selection, so one selection per box takes
quadratic time. Neighbouring selections are therefore read as their bounding box and cut apart.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.openpmd.step import Span, StreamStep

GROUP = 256  # selections per merged read; fewer boxes than this are not worth merging
SMALL = 4096  # elements that are cheaper to transfer than another request


def in_planes(span: Span, shape: Sequence[int]) -> list[Span]:
    """Divide a selection of three axes into its planes, if most of each plane lies beside it.

    An engine moves all values of a block between the first and the last one of a selection.
    """
    start, count = span
    if len(shape) != 3 or 2 * count[1] > shape[1] or count[1] * count[2] < SMALL:
        return [span]
    return [((start[0] + plane, *start[1:]), (1, *count[1:])) for plane in range(count[0])]


def fetch_merged(step: StreamStep, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
    """Return the same arrays as `step.fetch(wanted)`."""
    places: dict[str, list[int]] = {}
    for place, (name, _) in enumerate(wanted):
        places.setdefault(name, []).append(place)
    arrays: dict[int, Array] = {}
    for name, own in places.items():
        own.sort(key=wanted.__getitem__)
        for first in range(0, len(own), GROUP):
            group = own[first : first + GROUP]
            found = _fetch_group(step, name, [wanted[place][1] for place in group])
            arrays.update(zip(group, found, strict=True))
    return [arrays[place] for place in range(len(wanted))]


def _fetch_group(step: StreamStep, name: str, spans: Sequence[Span]) -> list[Array]:
    corners = np.array(spans, np.int64).cumsum(axis=1)  # (spans, 2, axes)
    low, high = corners[:, 0].min(axis=0), corners[:, 1].max(axis=0)
    start, count = tuple(low.tolist()), tuple((high - low).tolist())
    if count and math.prod(count) <= SMALL * len(spans):
        try:
            (whole,) = step.fetch([(name, (start, count))])
        except DataError:
            pass  # the cause may lie between the selections
        else:
            return [whole[tuple(map(slice, *ends))].copy() for ends in (corners - low).tolist()]
    return step.fetch([(name, span) for span in spans])
