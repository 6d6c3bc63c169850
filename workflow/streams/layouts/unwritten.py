"""Tell the outputs that a file only has room for from those that its solver has written."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator

import numpy as np

from workflow.data.fill_values import may_be_fill
from workflow.streams.layouts.outputs import Outputs, Segment, expand
from workflow.streams.layouts.store import BLOCK_BYTES, FileStore
from workflow.streams.layouts.view import ArrayView
from workflow.streams.openpmd.step import Span

MORE_BLANK = 0.1  # share of an array by which its fill value grows in an incomplete output


class Unwritten:
    """Examines the changing arrays of the outputs in one file."""

    def __init__(self, outputs: Outputs, store: FileStore) -> None:
        self._outputs = outputs
        self._store = store
        self._specs = [spec for spec in outputs.layout.arrays() if not spec.static]

    def written_times(self, segment: Segment) -> range:
        """Return a segment's times without those at its end that were never written.

        The last stored chunk may reach beyond the last output. Once a file is known to be
        preallocated, outputs that hold only its fill value therefore count as unwritten too.
        """

        def is_after_end(time: int) -> bool:
            return self._has_no_storage(segment, range(time, segment.times.stop))

        times = segment.times
        if times and is_after_end(times[-1]):
            times = times[: bisect_left(times, True, key=is_after_end)]
        if len(times) < len(segment.times) or self._has_own_blank(segment):
            while times and self._is_blank(segment, times[-1]):
                times = times[:-1]
        return times

    def is_gap(self, segment: Segment, time: int) -> bool:
        """Return whether the format records that an output was never written."""
        names = (expand(spec.array, segment.names) for spec in self._specs)
        has_gaps = all(map(self._store.has_gaps, names))
        return has_gaps and self._has_no_storage(segment, range(time, time + 1))

    def is_incomplete(self, segment: Segment, time: int) -> bool:
        """Return whether an array is written to a lesser extent than in the previous output."""
        has_previous = self._outputs.has_time and time > 0
        for view, span in self._selections(segment, time):
            stored_before, blank_before = 1.0, 1 - 2 * MORE_BLANK
            if has_previous:
                before = _span(view, segment, time - 1)
                stored_before = self._store.stored_share(view.name, before)
                blank_before = self._blank_share(view, before)
            has_gaps = self._store.has_gaps(view.name)
            if has_gaps and self._store.stored_share(view.name, span) < stored_before:
                return True
            if self._blank_share(view, span) > blank_before + MORE_BLANK:
                return True
        return False

    def _has_no_storage(self, segment: Segment, times: range) -> bool:
        selections = self._selections(segment, times.start, len(times))
        shares = (self._store.stored_share(view.name, span) for view, span in selections)
        return next(shares, 1.0) == 0 and not any(shares)

    def _is_blank(self, segment: Segment, time: int) -> bool:
        """Return whether an output holds only the fill value, and has no chunk of its own."""
        selections = [*self._selections(segment, time)]
        for view, span in selections:
            chunks = dict(zip(view.spec.axes, self._store.chunk_shape(view.name), strict=False))
            is_alone = chunks.get("time", 1) == chunks.get("trajectory", 1) == 1
            if chunks and is_alone and self._store.stored_share(view.name, span):
                return False
        return bool(selections) and all(self._blank_share(*one) == 1 for one in selections)

    def _has_own_blank(self, segment: Segment) -> bool:
        """Return whether the writer has chosen a value for unwritten cells that is not masked."""
        blanks = (self._store.blank(expand(spec.array, segment.names)) for spec in self._specs)
        return any(blank and not (math.isnan(blank) or may_be_fill(blank)) for blank in blanks)

    def _selections(
        self, segment: Segment, time: int, count: int = 1
    ) -> Iterator[tuple[ArrayView, Span]]:
        for spec in self._specs:
            view = self._outputs.view(spec, segment.names)
            if view and self._store.info(view.name) and math.prod(view.info.shape):
                yield view, _span(view, segment, time, count)

    def _blank_share(self, view: ArrayView, span: Span) -> float:
        """Return the share of the cells that hold what unwritten ones do. It reads slabs."""
        start, count = span
        if not count:
            return 0.0
        axis = int(np.argmax(count))
        cells = math.prod(count)
        rows = max(1, BLOCK_BYTES * count[axis] // (cells * view.info.dtype.itemsize))
        blank, found = self._store.blank(view.name), 0
        for first in range(0, count[axis], rows):
            at, size = [*start], [*count]
            at[axis] += first
            size[axis] = min(rows, count[axis] - first)
            (values,) = self._store.fetch([(view.name, (tuple(at), tuple(size)))])
            is_blank = np.isnan(values) if math.isnan(blank) else values == blank
            found += int(is_blank.sum())
        return found / cells


def _span(view: ArrayView, segment: Segment, time: int, count: int = 1) -> Span:
    where = {"trajectory": (segment.trajectory, 1), "time": (time, count)}
    return view.request(where, view.components)
