"""The interface to the named arrays of a file or an ADIOS2 step."""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

import numpy as np

from workflow.data.abilities.transform_abilities import supports
from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.openpmd.step import Span, StreamWarnings

NUMERIC = "biufc"  # kinds of dtype
NOT_NUMERIC = "not an array of numbers"  # why a store does not offer an array
BLOCK_BYTES = 2**26  # largest block that is read ahead
FEW_CHUNKS = 1024  # that are looked up one by one
CACHE_BYTES = 2**28  # of all such blocks


@dataclass(frozen=True, kw_only=True)
class ArrayInfo:
    """The metadata of a numeric array. Each tuple is empty or has one entry per axis.

    Attributes:
        dimensions: The names of the axes; "" if an axis has none.
        scales: The arrays that hold the axes' coordinates; "" if an axis has none.
        unlimited: Whether the writer can extend each axis.
        chunks: The shape of the pieces that can only be decoded whole.
        local: It consists of blocks without offsets, which are joined along the first axis.
        fill: The value that the writer chose for unwritten cells of an HDF5 dataset, if any.
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    dimensions: tuple[str, ...] = ()
    scales: tuple[str, ...] = ()
    unlimited: tuple[bool, ...] = ()
    chunks: tuple[int, ...] = ()
    local: bool = False
    fill: float | None = None


class Store(Protocol):
    """Named arrays and attributes. An attribute of an array or group is named "owner/key"."""

    def names(self) -> Collection[str]:
        """Return the names of all arrays, and possibly of other objects."""
        ...

    def info(self, name: str) -> ArrayInfo | None:
        """Return None unless there is a numeric array of this name."""
        ...

    def attributes_of(self, owner: str) -> dict[str, Any]:
        """Return the texts, lists of texts and arrays attached to an object, or to the root ""."""
        ...

    def spans(self, variable: str) -> list[Span]:
        """Return the blocks in which an array was written."""
        ...

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        """Read selections of arrays, as in `StreamStep.fetch`."""
        ...


class HasTexts(Protocol):
    def texts(self, name: str) -> Array | None:
        """Return an array of texts that a `Store` names among the `scales` of another."""


class FileStore(ABC):
    """Base class of the `Store` of a file.

    A compressed chunk often spans many outputs. They are read together, so that it is decoded once.
    """

    def __init__(self) -> None:
        self.bytes_read = 0
        self._infos: dict[str, ArrayInfo | None] = {}
        self._blocks: dict[tuple[str, Span], Array] = {}  # least recently used first

    @abstractmethod
    def names(self) -> Collection[str]: ...
    @abstractmethod
    def close(self) -> None: ...
    @abstractmethod
    def _describe(self, name: str) -> ArrayInfo | None: ...
    @abstractmethod
    def _read(self, name: str, where: tuple[slice, ...]) -> Array: ...

    def attributes_of(self, owner: str) -> dict[str, Any]:
        return {}

    def info(self, name: str) -> ArrayInfo | None:
        if name not in self._infos:
            self._infos[name] = self._describe(name)
        return self._infos[name]

    def has_gaps(self, name: str) -> bool:
        """Return whether the format records that some cells of an array were never written."""
        return False

    def stored_share(self, name: str, span: Span) -> float:
        """Return the share of a selection's chunks that the file has."""
        return 1.0

    def chunk_shape(self, name: str) -> tuple[int, ...]:
        """Return that of the pieces which are stored when any of their cells is written, or ()."""
        return ()

    def blank(self, name: str) -> float:
        """Return the value that an array gives for cells that are not stored."""
        return 0.0

    def spans(self, variable: str) -> list[Span]:
        info = self.info(variable)
        return [whole(info.shape)] if info else []

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        arrays = []
        for name, span in wanted:
            try:
                array = self._fetch(name, span)
            except Exception as e:  # the libraries map damage to many exception types
                raise DataError(f"{name} cannot be read: {e}") from e
            arrays.append(array.astype(array.dtype.newbyteorder("="), copy=False))
            self.bytes_read += array.nbytes
        return arrays

    def _fetch(self, name: str, span: Span) -> Array:
        info = self.info(name)
        assert info is not None
        wide = _widened(span, info)
        if wide == span:
            return np.asarray(self._read(name, slices(span))).reshape(span[1])
        block = self._blocks.pop((name, wide), None)
        if block is None:
            block = self._read(name, slices(wide))
            while sum(kept.nbytes for kept in self._blocks.values()) > CACHE_BYTES - block.nbytes:
                del self._blocks[next(iter(self._blocks))]
        self._blocks[name, wide] = block
        start = tuple(a - b for a, b in zip(span[0], wide[0], strict=True))
        return block[slices((start, span[1]))].copy()


def _widened(span: Span, info: ArrayInfo) -> Span:
    """Extend the axes on which one index is selected to its chunk, as far as memory allows."""
    start, count = list(span[0]), list(span[1])
    for axis in reversed(range(len(info.chunks))):
        chunk = info.chunks[axis]
        size = min(chunk, BLOCK_BYTES // max(1, math.prod(count) * info.dtype.itemsize))
        if count[axis] == 1 < size:
            end = min((start[axis] // chunk + 1) * chunk, info.shape[axis])
            start[axis] -= start[axis] % chunk % size
            count[axis] = min(size, end - start[axis])
    return tuple(start), tuple(count)


@dataclass(frozen=True)
class KeptArray:
    """A copy of an array of an earlier store."""

    info: ArrayInfo
    attributes: dict[str, Any]
    spans: list[Span]
    values: Array


class LastingStore:
    """A `Store` that also has some arrays of earlier ones, unless it has its own.

    Args:
        store: The current file or step.
        names: The arrays to keep.
        kept: Their copies, which are updated. Pass the same dict for all stores of a source.
    """

    def __init__(self, store: Store, names: Collection[str], kept: dict[str, KeptArray]) -> None:
        self.current = store
        found = {name: info for name in sorted(names) if (info := store.info(name))}
        arrays = store.fetch([(name, whole(info.shape)) for name, info in found.items()])
        for (name, info), array in zip(found.items(), arrays, strict=True):
            kept[name] = KeptArray(info, store.attributes_of(name), store.spans(name), array)
        self._kept = dict(kept)

    def names(self) -> Collection[str]:
        return self.current.names()

    def info(self, name: str) -> ArrayInfo | None:
        return self._kept[name].info if name in self._kept else self.current.info(name)

    def attributes_of(self, owner: str) -> dict[str, Any]:
        kept = self._kept.get(owner)
        return kept.attributes if kept else self.current.attributes_of(owner)

    def texts(self, name: str) -> Array | None:
        return self.current.texts(name) if supports(self.current, HasTexts) else None

    def spans(self, variable: str) -> list[Span]:
        kept = self._kept.get(variable)
        return kept.spans if kept else self.current.spans(variable)

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        others = [selection for selection in wanted if selection[0] not in self._kept]
        read = iter(self.current.fetch(others) if others else ())
        return [
            np.array(self._kept[name].values[slices(span)]) if name in self._kept else next(read)
            for name, span in wanted
        ]


def whole(shape: tuple[int, ...]) -> Span:
    """Return the selection of an entire array."""
    return (0,) * len(shape), shape


def slices(span: Span) -> tuple[slice, ...]:
    """Return a selection as a NumPy index."""
    return tuple(slice(start, start + count) for start, count in zip(*span, strict=True))


def uniform_chunks(
    values: Array, where: tuple[slice, ...], chunks: Sequence[int], fill: Any
) -> Iterator[tuple[tuple[int, ...], tuple[slice, ...]]]:
    """Yield the corner and cells of each chunk in which the `values` at `where` equal `fill`."""
    if not values.size:
        return
    axes = list(zip(where, chunks, strict=False))
    starts = [np.arange(-(part.start % n), part.stop - part.start, n) for part, n in axes]
    first_cells = values[np.ix_(*(start.clip(0) for start in starts))]
    for index in np.argwhere(first_cells == fill):
        low = [int(start[i]) for start, i in zip(starts, index, strict=False)]
        cells = tuple(slice(max(0, at), at + n) for at, n in zip(low, chunks, strict=True))
        if (values[cells] == fill).all():
            yield tuple(at + part.start for at, part in zip(low, where, strict=False)), cells


def share_of_chunks(
    span: Span,
    chunks: Sequence[int],
    exists: Callable[[tuple[int, ...]], bool],
    listed: Callable[[], Array],
) -> float:
    """Return the share of a selection's chunks that are stored.

    Args:
        span: The selection.
        chunks: Their shape.
        exists: Tests the chunk with this index along each axis.
        listed: Returns the indices of all stored chunks, (chunks, axes), if many are asked for.
    """
    parts = zip(*span, chunks, strict=False)
    axes = [range(at // n, (at + count - 1) // n + 1) for at, count, n in parts]
    total = math.prod(map(len, axes))
    if total <= FEW_CHUNKS:
        return sum(map(exists, itertools.product(*axes))) / total
    indices = listed()
    is_inside = (indices >= [a.start for a in axes]) & (indices < [a.stop for a in axes])
    return int(is_inside.all(axis=1).sum()) / total


@lru_cache(maxsize=4096)
def warn_once(about: str, text: str) -> None:
    """Warn of a file or an array, however often this process opens it during a run."""
    StreamWarnings(about).warn(text, text)


def as_attribute(value: Any) -> Any:
    """Convert a library's value to a text, a list of texts or an array; None for anything else."""
    if isinstance(value, bytes):
        return value.partition(b"\0")[0].decode(errors="replace")
    if isinstance(value, str):
        return str(value)
    try:
        array = np.asarray(value)
    except ValueError:  # a ragged list
        return None
    if array.dtype.kind in NUMERIC:
        return array if array.size else None
    texts = list(array.flat)
    if not texts or not all(isinstance(text, str | bytes) for text in texts):
        return None
    return as_attribute(texts[0]) if len(texts) == 1 else [as_attribute(text) for text in texts]
