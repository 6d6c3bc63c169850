"""Send the moments of samples to the driver, and merge them there, at little cost per sample."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from workflow.protocols import Normaliser
from workflow.transform_abilities import MergesStacked, supports
from workflow.types import Array

Moments = Mapping[str, Array]
Layout = tuple[tuple[str, str, tuple[int, ...]], ...]  # the name, type and shape of each array

FEW = 16  # up to so many samples are merged one by one


class PackedMoments(Moments):
    """Moments as one record of bytes. A dozen small arrays take far longer to pickle."""

    def __init__(self, layout: Layout, record: bytes) -> None:
        self.layout = layout
        self.record = record

    def __reduce__(self) -> tuple[Any, ...]:
        return PackedMoments, (self.layout, self.record)

    def __getitem__(self, name: str) -> Array:
        return self.unpacked()[name]

    def __iter__(self) -> Iterator[str]:
        return (name for name, _, _ in self.layout)

    def __len__(self) -> int:
        return len(self.layout)

    def unpacked(self) -> dict[str, Array]:
        """Return the arrays by name."""
        stacked = _columns(self.layout, self.record)
        return {name: np.array(column[0]) for name, column in stacked.items()}


def packed(moments: Moments) -> Moments:
    """Return `PackedMoments`, or the argument if it has anything but numeric arrays."""
    if isinstance(moments, PackedMoments) or not moments:
        return moments
    arrays = moments.values()
    if not all(type(a) is np.ndarray and a.size and a.dtype.kind in "biuf" for a in arrays):
        return moments
    layout = tuple((name, array.dtype.str, array.shape) for name, array in moments.items())
    return PackedMoments(_shared(layout), b"".join(array.tobytes() for array in arrays))


def merge_all(normaliser: Normaliser, old: Moments, new: Sequence[Moments]) -> Moments:
    """Merge the moments of samples into `old`. The result depends only on them and their order."""
    if len(new) > FEW and supports(normaliser, MergesStacked):
        stacked = _stacked(new)
        merged = normaliser.merge_stacked(old, stacked) if stacked else None
        if merged is not None:
            return merged
    for one in new:
        old = normaliser.merge(old, one.unpacked() if isinstance(one, PackedMoments) else one)
    return old


def _stacked(samples: Sequence[Moments]) -> dict[str, Array]:
    """Stack each array of the samples' moments. Return {} unless all have the same layout."""
    records = [one for one in map(packed, samples) if isinstance(one, PackedMoments)]
    layouts = {id(one.layout): one.layout for one in records}
    if len(records) < len(samples) or len(set(layouts.values())) > 1:
        return {}
    columns = _columns(records[0].layout, b"".join(one.record for one in records))
    return {name: np.ascontiguousarray(column) for name, column in columns.items()}


def _columns(layout: Layout, records: bytes) -> dict[str, Array]:
    table = np.frombuffer(records, _record_type(layout))
    return {name: table[name] for name, _, _ in layout}


@lru_cache(16)
def _record_type(layout: Layout) -> np.dtype[np.void]:
    return np.dtype([*layout])


@lru_cache(16)
def _shared(layout: Layout) -> Layout:
    """Return one object for equal layouts, so that a message contains it once."""
    return layout
