"""Arrays whose values stay in the object store or in a checkpoint until they are needed.

A large frame is stored once, as immutable pieces. A `StoredArray` lists pieces, so time windows,
replay, batches and checkpoints share them and pass on only references. `np.asarray` fetches the
values. A piece is freed with the last reference to it.
"""

from __future__ import annotations

import math
import os
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from workflow.data.arrays import huge_cells as huge
from workflow.data.arrays import scans, scratch
from workflow.data.arrays.scans import BLOCK as BLOCK

Array = NDArray[Any]

LARGE_BYTES = 2**17  # below this, a reference costs more than a copy
LOST = "its frames were lost with their machine"  # why a sample was not trained on
ID_DIGITS = 24  # hexadecimal, of a piece


class Source(Protocol):
    """An immutable object that holds the values of some pieces. It can be sent to any actor."""

    @property
    def spills(self) -> bool:
        """Whether it moves to disk when memory is short."""
        ...

    @property
    def shard(self) -> int | None:
        """The replay shard on whose node it belongs, once that is decided on a cluster."""
        ...

    def exists(self) -> bool:
        """Return False if it was lost with its machine. The driver can ask this at little cost."""
        ...

    @staticmethod
    def fetch(sources: Sequence[Any]) -> list[Mapping[str, Array]]:
        """Return the values by piece ID of several sources of this class, or raise PayloadLost."""
        ...


@dataclass(frozen=True, eq=False)
class LocalSource:
    """A `Source` in the memory of the process that uses it."""

    arrays: Mapping[str, Array]
    spills = False
    shard = None

    def exists(self) -> bool:
        return True

    @staticmethod
    def fetch(sources: Sequence[LocalSource]) -> list[Mapping[str, Array]]:
        return [source.arrays for source in sources]


@dataclass(frozen=True)
class NoSource:
    """The `Source` of a piece on its way to a process that receives the real one separately."""

    spills = False
    shard = None

    def exists(self) -> bool:
        return True

    @staticmethod
    def fetch(sources: Sequence[NoSource]) -> list[Mapping[str, Array]]:
        raise AssertionError("a piece has not been given its source")


NO_SOURCE = NoSource()


class Piece(NamedTuple):
    """One C-ordered array in a source.

    Attributes:
        id: Identifies its values among all runs, and is kept in checkpoints.
        shape: Its shape.
        source: Where the values are.
        non_finite: How many of them are NaN or infinite.
        moments: `channel_moments` as bytes, if they were measured.
    """

    id: str
    shape: tuple[int, ...]
    source: Source
    non_finite: int = 0
    moments: bytes = b""


@dataclass(frozen=True, eq=False)
class StoredArray:
    """The values of `pieces`, one after the other, in C order.

    A float64 array may have float32 pieces.
    """

    pieces: tuple[Piece, ...]
    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def ndim(self) -> int:
        return len(self.shape)

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        return self.size * self.dtype.itemsize

    def __len__(self) -> int:
        return self.shape[0]

    def __iter__(self) -> Iterator[Array]:
        return (self[row] for row in range(len(self)))

    def __getitem__(self, row: int) -> Array:
        """Return a row, which remains stored if it consists of whole pieces."""
        size = math.prod(self.shape[1:])
        first = range(len(self))[row] * size
        return flat_part(self, first, first + size).reshape(self.shape[1:])

    def reshape(self, shape: int | tuple[int, ...]) -> Array:
        """Return the same values in another shape, which must be given in full."""
        shape = (shape,) if isinstance(shape, int) else shape
        if math.prod(shape) != self.size:
            raise ValueError(f"cannot reshape a stored array of shape {self.shape} into {shape}")
        return StoredArray(self.pieces, shape, self.dtype).as_array()

    def as_array(self) -> Array:
        """Return this object, typed as the arrays that it stands in for in frames and samples."""
        return self  # type: ignore[return-value]

    @cached_property
    def starts(self) -> list[int]:
        """The flat index at which each piece begins, and the size."""
        return [0, *accumulate(math.prod(piece.shape) for piece in self.pieces)]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        values = fetch(self.pieces)
        if len(self.pieces) == 1 and not copy:
            whole = values[self.pieces[0].id]
        else:
            whole = scratch.concatenate([values[piece.id].reshape(-1) for piece in self.pieces])
        return np.asarray(whole.reshape(self.shape), dtype)


def is_stored(array: object) -> bool:
    """Return whether an array is a `StoredArray`."""
    return isinstance(array, StoredArray)


def any_stored(arrays: Mapping[str, Any]) -> bool:
    """Return whether any of these arrays is stored."""
    return any(map(is_stored, arrays.values()))


def pieces_in(arrays: Iterable[Any]) -> list[Piece]:
    """Return the distinct pieces of those arrays that are stored."""
    stored = (array for array in arrays if isinstance(array, StoredArray))
    return list({piece.id: piece for array in stored for piece in array.pieces}.values())


def sources_of(arrays: Iterable[Any]) -> dict[str, Source]:
    """Return the source of each piece of those arrays that are stored, by ID."""
    return {piece.id: piece.source for piece in pieces_in(arrays)}


def with_sources(array: Array, sources: Mapping[str, Source]) -> Array:
    """Return an array whose pieces have these sources, by ID. Other pieces keep theirs."""
    whole: object = array
    if not isinstance(whole, StoredArray):
        return array
    pieces = (piece._replace(source=sources.get(piece.id, piece.source)) for piece in whole.pieces)
    return replace(whole, pieces=tuple(pieces)).as_array()


def is_intact(arrays: Iterable[Any]) -> bool:
    """Return whether no piece of these arrays was lost with its machine."""
    return all(source.exists() for source in {piece.source for piece in pieces_in(arrays)})


def fetch(pieces: Iterable[Piece]) -> dict[str, Array]:
    """Return the values of pieces by ID, without a copy if they are on this machine.

    Raises:
        PayloadLost: A piece was lost with its machine.
    """
    by_class: dict[type[Source], dict[Source, None]] = {}
    for piece in pieces:
        by_class.setdefault(type(piece.source), {})[piece.source] = None
    found = (kind.fetch([*sources]) for kind, sources in by_class.items())
    return {
        name: array for of_class in found for arrays in of_class for name, array in arrays.items()
    }


def local_values(array: Array | StoredArray) -> list[Array]:
    """Return an ordinary array, or those pieces of a stored one that this process has made."""
    if not isinstance(array, StoredArray):
        return [array]
    return [*fetch(one for one in array.pieces if isinstance(one.source, LocalSource)).values()]


def fetched(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return ordinary arrays in place of stored ones."""
    return {name: np.asarray(array) for name, array in arrays.items()}


def in_memory(array: Array | StoredArray, *, measured: bool = False, name: str = "") -> StoredArray:
    """Return an ordinary array as one local piece, and a stored array as it is.

    A new piece that is `measured` gets its moments, which saves a pass to count non-finite values.
    Its ID is random, unless a `name` is given that only pieces with the same values have.
    """
    if isinstance(array, StoredArray):
        return array
    name = name or os.urandom(ID_DIGITS // 2).hex()
    values = np.asarray(array, order="C").view()
    values.flags.writeable = False
    moments, non_finite = _moments(values) if measured else (np.empty(0), count_non_finite(values))
    piece = Piece(name, values.shape, LocalSource({name: values}), non_finite, moments.tobytes())
    return StoredArray((piece,), values.shape, values.dtype)


def concatenate(arrays: Sequence[Array]) -> Array:
    """Join arrays along their first axis. The result is stored if any of them is."""
    if not any(map(is_stored, arrays)):
        return scratch.concatenate(arrays)
    return _joined(arrays, (sum(map(len, arrays)), *arrays[0].shape[1:]))


def stack(arrays: Sequence[Array]) -> Array:
    """Stack arrays along a new first axis. The result is stored if any of them is."""
    if not any(map(is_stored, arrays)):
        return scratch.stack(arrays)
    return _joined(arrays, (len(arrays), *arrays[0].shape))


def _joined(arrays: Sequence[Array], shape: tuple[int, ...]) -> Array:
    dtypes = {a.dtype for a in arrays}
    mixed = len(dtypes) > 1 and dtypes != {np.dtype("f4"), np.dtype("f8")}
    unequal = len({a.shape[1:] for a in arrays}) > 1
    if mixed or unequal or math.prod(shape) != sum(a.size for a in arrays):
        raise ValueError(f"arrays of different shapes or types: {[a.shape for a in arrays]}")
    pieces = tuple(piece for array in arrays for piece in in_memory(array).pieces)
    return StoredArray(pieces, shape, np.result_type(*dtypes)).as_array()


def flat_part(array: Array | StoredArray, first: int, last: int) -> Array:
    """Return `array.ravel()[first:last]`, which remains stored if it consists of whole pieces."""
    if first == last:
        return np.empty(0, array.dtype)
    if isinstance(array, StoredArray):
        i = bisect_left(array.starts, first)
        j = bisect_left(array.starts, last)
        if (array.starts[i], array.starts[j]) == (first, last):
            return StoredArray(array.pieces[i:j], (last - first,), array.dtype).as_array()
    return np.asarray(array).reshape(-1)[first:last]


def count_non_finite(array: Array | StoredArray) -> int:
    """Return the number of NaN and infinite values, without fetching a stored array."""
    if isinstance(array, StoredArray):
        return sum(piece.non_finite for piece in array.pieces)
    return array.size - scratch.count(np.isfinite, array)


def channel_moments(array: Array | StoredArray) -> NDArray[np.float64]:
    """Return each channel's mean and sum of squared deviations, (2, channels).

    Of a stored array (channels, *grid), only pieces that were not yet measured are fetched. Cells
    that are NaN or `huge_cells` count as if they had the mean and variance of the others. Both
    moments are NaN for a channel without a valid cell.
    """
    if isinstance(array, StoredArray):
        return np.concatenate(
            [
                np.frombuffer(piece.moments).reshape(2, -1)
                if piece.moments
                else channel_moments(fetch([piece])[piece.id])
                for piece in array.pieces
            ],
            axis=1,
        )
    return _moments(array)[0]


@np.errstate(invalid="ignore", over="ignore")
def _moments(array: Array) -> tuple[NDArray[np.float64], int]:
    """Return the `channel_moments`, and the number of non-finite values."""
    cells = array.reshape(len(array), -1)
    count = cells.shape[1]
    if count > BLOCK:
        low, high, _, mean, variance, invalid = np.array([*map(_scanned, cells)]).T
        non_finite = int(invalid.sum()) if np.isfinite(mean).all() else count_non_finite(array)
        largest = np.square(np.maximum(high - mean, mean - low))
    else:
        mean, variance, largest = _small_moments(cells)
        non_finite = invalid = 0
        if not math.isfinite(sum(mean.tolist())):
            is_nan = np.isnan(cells)
            non_finite, invalid = count_non_finite(array), is_nan.sum(axis=1)
            for i in np.flatnonzero((invalid > 0) & (invalid < count)):
                mean[i], variance[i], largest[i] = _small_moments(cells[i][~is_nan[i]])
    holds_variance = 2 * huge.MOST * largest > variance * (count - invalid)  # one cell does
    for i in np.flatnonzero(holds_variance):
        if found := huge.huge_cells(cells[i]):
            mean[i], variance[i], _ = _small_moments(cells[i][~(found.cells | np.isnan(cells[i]))])
    return np.array([mean, variance * count]), non_finite


def _scanned(values: Array) -> tuple[float, ...]:
    extremes, moments = scans.measure(values)
    return *extremes, *moments


def _small_moments(cells: Array) -> tuple[Array, Array, Array]:
    """Return the mean, the variance and the largest squared deviation along the last axis."""
    count = cells.shape[-1]
    mean = cells.sum(axis=-1, dtype=np.float64) / count
    squares = cells - mean[..., None]
    np.square(squares, out=squares)
    return mean, squares.sum(axis=-1) / count, squares.max(axis=-1, initial=0)
