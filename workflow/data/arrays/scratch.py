"""Keep the arrays of a grid that is too large for memory in temporary files.

Such an array is an ordinary view of a mapped file, which the kernel pages in and out. The file has
no name, so it disappears with the last view, or with the process. The functions here act like
NumPy's. Their result is on disk if an argument is, and they then work in blocks.
"""

from __future__ import annotations

import math
import mmap
import os
import tempfile
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from workflow.errors import StreamError

Array = NDArray[Any]

BLOCK = 2**20  # values


class _File(mmap.mmap):
    """A mapping, with the `path` by which another process can open its file."""

    path: str


def create(shape: Sequence[int], dtype: DTypeLike) -> Array:
    """Return a new array on disk. Raise StreamError if there is no room for it."""
    size = max(1, math.prod(shape) * np.dtype(dtype).itemsize)
    try:
        with tempfile.TemporaryFile(prefix="billow-") as file:
            os.posix_fallocate(file.fileno(), 0, size)  # a full disk would otherwise be a SIGBUS
            memory, kept = _File(file.fileno(), size), os.dup(file.fileno())
    except OSError as e:
        raise StreamError(
            f"A large output needs {size / 2**30:.2g} GiB more in {tempfile.gettempdir()}: "
            f"{e.strerror}. Set TMPDIR to a folder with room for about ten whole outputs."
        ) from e
    memory.path = f"/proc/{os.getpid()}/fd/{kept}"
    weakref.finalize(memory, os.close, kept)
    return np.ndarray(tuple(shape), dtype, memory)


def _file_of(array: object) -> _File | None:
    while isinstance(array, np.ndarray):
        array = array.base
    return array if isinstance(array, _File) else None


def on_disk(*arrays: Any) -> bool:
    """Return whether any of these is more than a block of an array from `create`."""
    return any(_file_of(array) is not None and array.size > BLOCK for array in arrays)


def fills_file(array: Array) -> bool:
    """Return whether an array is on disk, and keeps no other values alive there."""
    file = _file_of(array)
    return file is not None and array.flags.c_contiguous and array.nbytes == len(file)


def empty(shape: Sequence[int], dtype: DTypeLike, *, like: Sequence[object]) -> Array:
    """Return a new array, which is on disk if any of some others is."""
    return create(shape, dtype) if on_disk(*like) else np.empty(shape, dtype)


def blocks(array: Array) -> Iterator[Any]:
    """Yield indices that cover an array and keep its axes. One in memory is a single block."""
    if not on_disk(array):
        yield (...,)
        return
    axis = next(i for i in range(array.ndim) if math.prod(array.shape[i + 1 :]) <= BLOCK)
    step = BLOCK // math.prod(array.shape[axis + 1 :])
    for leading in np.ndindex(array.shape[:axis]):
        for first in range(0, array.shape[axis], step):
            yield (*(slice(i, i + 1) for i in leading), slice(first, first + step))


def _each_block(function: Callable[..., Any], arrays: Sequence[Array]) -> Iterator[tuple[Any, Any]]:
    arrays = np.broadcast_arrays(*arrays)
    for block in blocks(next(filter(on_disk, arrays))):
        yield block, function(*(array[block] for array in arrays))


def elementwise(function: Callable[..., Any], *arrays: Array) -> Array:
    """Return `function(*arrays)`, for one that treats each element on its own."""
    if not on_disk(*arrays):
        return np.asarray(function(*arrays))
    result = None
    for block, values in _each_block(function, arrays):
        if result is None:
            result = create(np.broadcast_shapes(*map(np.shape, arrays)), values.dtype)
        result[block] = values
    assert result is not None
    return result


def count(test: Callable[..., Any], *arrays: Array) -> int:
    """Return the number of elements for which an elementwise test is true."""
    if not on_disk(*arrays):
        return int(np.count_nonzero(test(*arrays)))
    return sum(int(np.count_nonzero(flags)) for _, flags in _each_block(test, arrays))


def copy(array: Array, dtype: DTypeLike | None = None) -> Array:
    """Return a copy, perhaps of another type."""
    dtype = array.dtype if dtype is None else dtype
    if not on_disk(array):
        return array.astype(dtype)
    result = create(array.shape, dtype)
    result[...] = array
    return result


def contiguous(array: Array) -> Array:
    """Return an array that `reshape` does not copy to memory."""
    return copy(array) if on_disk(array) and not array.flags.c_contiguous else array


def concatenate(arrays: Sequence[Array], axis: int = 0) -> Array:
    """Join arrays along an axis."""
    if not on_disk(*arrays):
        return np.concatenate(arrays, axis)
    shape = [*arrays[0].shape]
    shape[axis] = sum(array.shape[axis] for array in arrays)
    return np.concatenate(arrays, axis, out=create(shape, np.result_type(*arrays)))


def stack(arrays: Sequence[Array]) -> Array:
    """Join arrays along a new first axis."""
    return concatenate([array[None] for array in arrays]) if on_disk(*arrays) else np.stack(arrays)


class Reference(NamedTuple):
    """Lets a process of the same user and host read an array, for as long as that exists."""

    path: str
    offset: int
    shape: tuple[int, ...]
    dtype: str

    @classmethod
    def to(cls, array: Array) -> Reference:
        """Refer to a contiguous array on disk."""
        file = _file_of(array)
        assert file is not None
        assert array.flags.c_contiguous
        offset = array.ctypes.data - np.frombuffer(file, np.uint8).ctypes.data
        return cls(file.path, offset, array.shape, array.dtype.str)

    def open(self) -> Array:
        """Return the array, which is read-only."""
        return np.memmap(self.path, self.dtype, "r", self.offset, self.shape)
