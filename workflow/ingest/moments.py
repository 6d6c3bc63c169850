"""Send the moments of samples to the driver, and merge them there, at little cost per sample."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from workflow.data.abilities.transform_abilities import MergesStacked, supports
from workflow.data.protocols import Normaliser
from workflow.data.types import Array

Moments = Mapping[str, Array]
Layout = tuple[tuple[str, str, tuple[int, ...]], ...]  # the name, type and shape of each array

FEW = 16  # up to so many samples are merged one by one


class PackedMoments:
    """The moments of samples as a record of bytes each. Small arrays take far longer to pickle."""

    def __init__(self, layout: Layout, records: bytes) -> None:
        self.layout = layout
        self.records = records

    def __reduce__(self) -> tuple[Any, ...]:
        return PackedMoments, (self.layout, self.records)

    def __len__(self) -> int:
        return len(self.records) // _record_type(self.layout).itemsize

    def __iter__(self) -> Iterator[Moments]:
        columns = self.columns().items()
        return ({name: np.array(values[i]) for name, values in columns} for i in range(len(self)))

    def columns(self) -> dict[str, Array]:
        """Return each array of the moments, with the samples along a new first axis."""
        table = np.frombuffer(self.records, _record_type(self.layout))
        return {name: np.ascontiguousarray(table[name]) for name, _, _ in self.layout}


SampleMoments = Sequence[Moments] | PackedMoments  # one entry per sample


def packed(samples: SampleMoments) -> SampleMoments:
    """Return `PackedMoments`, or the argument unless all samples have the same numeric arrays."""
    if isinstance(samples, PackedMoments):
        return samples
    arrays = [array for moments in samples for array in moments.values()]
    if not arrays or not all(map(_is_numeric, arrays)):
        return samples
    layouts = {tuple((name, a.dtype.str, a.shape) for name, a in one.items()) for one in samples}
    if len(layouts) > 1:
        return samples
    return PackedMoments(_shared(layouts.pop()), b"".join(array.tobytes() for array in arrays))


def joined(parts: Sequence[SampleMoments], order: Sequence[int]) -> SampleMoments:
    """Concatenate the parts, and return the entries at the positions in `order`."""
    tables = [part for part in parts if isinstance(part, PackedMoments)]
    if tables and len(tables) == len(parts) and all(t.layout == tables[0].layout for t in tables):
        records = np.frombuffer(b"".join(table.records for table in tables), np.uint8)
        return PackedMoments(tables[0].layout, records.reshape(len(order), -1)[order].tobytes())
    entries = [moments for part in parts for moments in part]
    return [entries[position] for position in order]


def merge_all(normaliser: Normaliser, old: Moments, new: SampleMoments) -> Moments:
    """Merge the moments of samples into `old`. The result depends only on them and their order."""
    if len(new) > FEW and supports(normaliser, MergesStacked):
        table = packed(new)
        if isinstance(table, PackedMoments):
            merged = normaliser.merge_stacked(old, table.columns())
            if merged is not None:
                return merged
    for one in new:
        old = normaliser.merge(old, one)
    return old


def _is_numeric(array: object) -> bool:
    return type(array) is np.ndarray and array.size > 0 and array.dtype.kind in "biuf"


@lru_cache(16)
def _record_type(layout: Layout) -> np.dtype[np.void]:
    return np.dtype([*layout])


@lru_cache(16)
def _shared(layout: Layout) -> Layout:
    """Return one object for equal layouts, so that a message contains it once."""
    return layout
