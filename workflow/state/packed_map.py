"""A compressed, sorted map from three integers to one, which holds the ledger's entries.

Rows are kept in sorted pages. A page stores the differences between consecutive keys, which repeat
in a simulation's output and so compress to almost nothing. A lookup decompresses one page.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array

PAGE_ROWS = 1024
Index = tuple[int, int, int]


class Group(NamedTuple):
    """The rows of a page that have one stream and one value."""

    stream: int
    value: int
    rows: int
    first: int  # iteration
    last: int


class PackedMap:
    """Maps (stream, iteration, box) numbers to integers. Rows can be added in any order."""

    def __init__(self) -> None:
        self._pages: list[bytes] = []
        self._firsts: list[Index] = []  # the smallest key of each page
        self._groups: list[list[Group] | None] = []  # of each page, once they were needed
        self._lasts: dict[int, Index] = {}  # no key of a stream is larger

    def between(self, stream: int, iteration: int, first: int, last: int) -> dict[int, int]:
        """Return the values of an iteration's boxes from `first` to `last`, by box."""
        lowest = stream, iteration, first
        found: dict[int, int] = {}
        if lowest > self._lasts.get(stream, ()):
            return found
        highest = stream, iteration, last
        for page in range(self._page_of(lowest), self._page_of(highest) + 1):
            columns = _decode(self._pages[page])
            start, stop = _bounds(columns, lowest, highest)
            found.update(columns[2:, start:stop].T.tolist())
        return found

    def update(self, columns: Array) -> None:
        """Add or replace rows, given as columns (4, rows). Each affected page is rewritten once."""
        columns = np.ascontiguousarray(_in_order(columns))
        self._note_lasts(columns)
        stop = columns.shape[1]
        while stop:  # backwards, as splitting a page renumbers the later ones
            page = self._page_of(tuple(columns[:3, stop - 1].tolist()))
            start = _bounds(columns, self._firsts[page], self._firsts[page])[0] if page else 0
            rows = columns[:, start:stop]
            if self._pages:
                rows = _in_order(np.concatenate([rows, _decode(self._pages[page])], axis=1))
            self._replace(page, np.array_split(rows, max(1, rows.shape[1] // PAGE_ROWS), axis=1))
            stop = start

    def remove(self, keys: Iterable[Index]) -> None:
        """Remove rows, rewriting each affected page once."""
        groups = [(page, {*some}) for page, some in groupby(sorted(keys), self._page_of)]
        for page, some in reversed(groups):
            columns = _decode(self._pages[page])
            kept = columns[:, [tuple(key) not in some for key in columns[:3].T.tolist()]]
            self._replace(page, [kept] if kept.size else [])
        if not self._pages:
            self._lasts.clear()

    def groups(self) -> Iterator[Group]:
        """Yield the groups of every page. Only the first call after a change decodes a page."""
        for page in range(len(self._pages)):
            yield from self._groups_of(page)

    def pages(self, wanted: Callable[[Group], bool] | None = None) -> Iterator[Array]:
        """Yield the columns (4, rows) of all pages, or of those that have a wanted group."""
        for page, packed in enumerate(self._pages):
            if wanted is None or any(map(wanted, self._groups_of(page))):
                yield _decode(packed)

    def rows(self, wanted: Callable[[Group], bool] | None = None) -> Iterator[list[int]]:
        """Yield [stream, iteration, box, value] for every row of `pages`, in ascending order."""
        for columns in self.pages(wanted):
            yield from columns.T.tolist()

    def state(self) -> dict[str, Array]:
        """Return the concatenated "pages" and their sizes, "page_bytes"."""
        return {
            "pages": np.frombuffer(b"".join(self._pages), np.uint8),
            "page_bytes": np.fromiter(map(len, self._pages), np.int64),
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Fill an empty map from `state`. Raise ValueError if it is damaged."""
        *pages, rest = np.split(state["pages"], np.cumsum(state["page_bytes"]))
        if len(rest):
            raise ValueError(f"{len(rest)} bytes belong to no page")
        for page in pages:
            try:
                columns = _decode(packed := page.tobytes())
            except zlib.error as e:
                raise ValueError(str(e)) from e
            self._pages.append(packed)
            self._firsts.append(tuple(columns[:3, 0].tolist()))
            self._groups.append(_grouped(columns))
            self._note_lasts(columns)

    def _note_lasts(self, columns: Array) -> None:
        ends = np.append(columns[0, 1:] != columns[0, :-1], True)
        for stream, iteration, box in columns[:3, ends].T.tolist():
            key = stream, iteration, box
            self._lasts[stream] = max(self._lasts.get(stream, key), key)

    def _replace(self, page: int, parts: Sequence[Array]) -> None:
        self._pages[page : page + 1] = map(_encode, parts)
        self._firsts[page : page + 1] = [tuple(part[:3, 0].tolist()) for part in parts]
        self._groups[page : page + 1] = [None] * len(parts)

    def _groups_of(self, page: int) -> list[Group]:
        if (groups := self._groups[page]) is None:
            groups = self._groups[page] = _grouped(_decode(self._pages[page]))
        return groups

    def _page_of(self, key: Index) -> int:
        return max(0, bisect_right(self._firsts, key) - 1)


def _in_order(columns: Array) -> Array:
    """Sort rows by their keys, and keep the first of those that have the same."""
    columns = columns[:, np.lexsort(columns[2::-1])]  # stable
    return columns[:, np.append(True, np.diff(columns[:3]).any(axis=0))]


def _bounds(columns: Array, lowest: Index, highest: Index) -> tuple[int, int]:
    """Return where the sorted rows between two keys of one iteration start and stop."""
    start, stop = 0, columns.shape[1]
    for axis in range(3):
        column = columns[axis].data
        start = bisect_left(column, lowest[axis], start, stop)
        stop = bisect_right(column, highest[axis], start, stop)
    return start, stop


def _grouped(columns: Array) -> list[Group]:
    stream, iteration, _, value = columns[:, np.lexsort((columns[3], columns[0]))]  # stable
    changes = (stream[1:] != stream[:-1]) | (value[1:] != value[:-1])
    firsts = np.flatnonzero(np.append(True, changes))
    lasts = np.append(firsts[1:], len(value)) - 1
    fields = stream[firsts], value[firsts], lasts - firsts + 1, iteration[firsts], iteration[lasts]
    return [Group(*group) for group in np.array(fields).T.tolist()]


def _encode(columns: Array) -> bytes:
    stored = columns.astype("<i8", order="C")
    stored[:3, 1:] = np.diff(columns[:3])
    return zlib.compress(stored.tobytes())


@lru_cache(maxsize=4)
def _decode(page: bytes) -> Array:
    """Return a page's columns, (4, rows). Callers share the array and must not modify it."""
    columns = np.frombuffer(zlib.decompress(page), "<i8").reshape(4, -1).astype(np.int64)
    columns[:3] = columns[:3].cumsum(axis=1)
    return columns
