"""Pass objects with large arrays between processes through shared memory.

`SharedMemoryBuffer` copies an object once into anonymous memory, which is freed with its last user.
`SharedMemoryChannel` exchanges buffers in both directions and maps each only once. Received arrays
are read-only views of the sender's memory. When they are no longer referenced, the next message
back releases the buffer for reuse. Arrays from `empty` are made in the buffer, and need no copy.

`ulimit -f` also limits a file in memory. A larger buffer is private, and its content follows its
message through the socket.

Objects are pickled, so use this only between a process and a helper that it started.
"""

from __future__ import annotations

import errno
import io
import math
import mmap
import os
import pickle
import resource
import select
import socket
import struct
import weakref
from array import array
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from workflow.errors import StreamError
from workflow.system.memory_files import create_memory_file

IN_PLACE_BYTES = 2**14  # smaller arrays are quick to copy, and readers tend to cache them
ALIGN = 64  # array alignment in bytes
Array = NDArray[Any]

# A message is a buffer's descriptor, this header, and the numbers of the buffers that it releases.
HEADER = struct.Struct("<QQ")  # offset and length of the buffer's table of contents
MAX_RELEASED = 256  # per message; the next one takes the rest
MESSAGE_BYTES = HEADER.size + 8 * MAX_RELEASED
PIECE_BYTES = 2**16  # of a private buffer's content; a message must fit the socket's buffer


class _Pickler(pickle.Pickler):
    """Pickles broadcast scalars without expanding them."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, np.ndarray) and value.ndim and value.size and not any(value.strides):
            return np.broadcast_to, (np.array(value.flat[0], value.dtype), value.shape)
        return NotImplemented


class _Arena:
    """The start of a buffer, from which arrays are allocated while its object is being made."""

    def __init__(self, memory: Array) -> None:
        self.memory = memory
        self.used = 0

    def allocate(self, size: int) -> Array | None:
        if self.used + size > len(self.memory):
            return None
        start = self.used
        self.used += _aligned(size)
        return self.memory[start : start + size]

    def offset_of(self, data: Array) -> int | None:
        offset: int = data.ctypes.data - self.memory.ctypes.data
        return offset if 0 <= offset < self.used else None


_arena: ContextVar[_Arena | None] = ContextVar("arena", default=None)


def empty(shape: Sequence[int], dtype: DTypeLike) -> Array:
    """Like `np.empty`. Within `SharedMemoryChannel.prepare_result`, large arrays are shared."""
    arena = _arena.get()
    size = 0 if arena is None else math.prod(shape) * np.dtype(dtype).itemsize
    memory = arena.allocate(size) if arena is not None and size >= IN_PLACE_BYTES else None
    return np.empty(shape, dtype) if memory is None else memory.view(dtype).reshape(shape)


def _aligned(size: int) -> int:
    return size + -size % ALIGN


class SharedMemoryBuffer:
    """A reusable, growing buffer for one object at a time. Not thread-safe.

    It holds the object's arrays, followed by a table of contents: the pickle without the arrays'
    data, and the offset and length of each array.
    """

    def __init__(self) -> None:
        try:
            self._file = create_memory_file("billow")
        except OSError as e:
            raise StreamError(f"Cannot allocate shared memory for the stream: {e}.") from e
        self._close = weakref.finalize(self, os.close, self._file)  # also runs if never closed
        self._close.atexit = False  # an exit handler may still want to close a stream
        self._is_private = False
        self.number = os.fstat(self._file).st_ino  # identical in every process
        self._map: mmap.mmap | None = None
        self._table = (0, 0)
        self._allocated: Callable[[], object] = lambda: None  # a weak reference to the last arena
        self.array_bytes = 0  # of the object that it holds

    def pack_result(self, make: Callable[[], Any], expected_bytes: int) -> None:
        """Pack the result of a function, which may allocate so many bytes in place with `empty`."""
        arena = _Arena(np.frombuffer(self._reserve(expected_bytes + 1), np.uint8, expected_bytes))
        self._allocated = weakref.ref(arena.memory)
        token = _arena.set(arena)
        try:
            value = make()
        finally:
            _arena.reset(token)
        self._pack(value, arena if arena.used else None)

    def has_arrays(self) -> bool:
        """Return whether this process still uses an array that `empty` made in this buffer."""
        return self._allocated() is not None

    def pack(self, value: Any) -> None:
        """Copy an object into the buffer, replacing the previous one."""
        self._pack(value, None)

    def _pack(self, value: Any, arena: _Arena | None) -> None:
        views: list[memoryview] = []
        pickled = io.BytesIO()
        _Pickler(pickled, protocol=5, buffer_callback=lambda b: views.append(b.raw())).dump(value)
        spans = []
        copies = []
        end = 0 if arena is None else arena.used
        for view in views:
            data = np.frombuffer(view, np.uint8)
            start = None if arena is None else arena.offset_of(data)
            if start is None:
                start = end
                end += _aligned(len(data))
                copies.append((start, data))
            spans.append((start, len(data)))
        self.array_bytes = sum(_aligned(size) for _, size in spans)
        table = pickle.dumps((pickled.getvalue(), spans))
        target = np.frombuffer(self._reserve(end + len(table)), np.uint8)
        for start, data in copies:
            target[start : start + len(data)] = data
        target[end : end + len(table)] = np.frombuffer(table, np.uint8)
        self._table = (end, len(table))

    def send(self, line: socket.socket, released: Sequence[int] = ()) -> None:
        """Send the buffer's descriptor, and the numbers of the peer's buffers that are free again.

        Do not modify the buffer until the peer has released it.
        """
        message = HEADER.pack(*self._table) + array("Q", released).tobytes()
        socket.send_fds(line, [message], [self._file])
        if self._is_private:
            assert self._map is not None
            size = sum(self._table)
            for start in range(0, size, PIECE_BYTES):
                line.send(self._map[start : min(start + PIECE_BYTES, size)])

    def close(self) -> None:
        """Free the memory."""
        self._map = None  # unmapped with its last view
        self._close()
        self._file = -1

    def _reserve(self, size: int) -> mmap.mmap:
        if self._map is None or len(self._map) < size:
            self._map = None
            limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
            self._is_private = limit != resource.RLIM_INFINITY and size > limit
            os.ftruncate(self._file, 0 if self._is_private else size)
            self._map = mmap.mmap(-1 if self._is_private else self._file, size)
        return self._map


class SharedMemoryChannel:
    """One end of a two-way channel.

    One thread sends and receives. Another may call `prepare` and `withdraw` meanwhile.

    Args:
        line: A SOCK_SEQPACKET socket, which the channel takes over.
        copy_below_bytes: Copy the arrays out of smaller messages. A view keeps a whole buffer and
            its descriptor in use, so a receiver that keeps many would run out of descriptors.
    """

    def __init__(self, line: socket.socket, *, copy_below_bytes: int = 0) -> None:
        line.setblocking(True)  # whatever `socket.setdefaulttimeout` has set
        self._line = line
        self._poller = select.poll()
        self._poller.register(line, select.POLLIN)
        self._copy_below_bytes = copy_below_bytes
        self._buffers: dict[int, SharedMemoryBuffer] = {}  # by number
        self._free: list[int] = []  # local buffers available for reuse
        # `prepare_result` has its own buffers, so that small messages do not occupy large ones.
        self._free_results: list[int] = []
        self._results: set[int] = set()
        self._result_bytes = 0  # the size of the arrays in its largest result
        self._maps: dict[int, mmap.mmap] = {}  # the peer's buffers
        self._released: list[int] = []  # the peer's buffers that are no longer referenced

    def send(self, value: Any) -> None:
        """Send an object. Raise OSError if the peer has disconnected."""
        self.deliver(self.prepare(value))

    def prepare(self, value: Any) -> SharedMemoryBuffer:
        """Copy an object into a buffer, which must be passed to `deliver` or `withdraw`."""
        try:
            packed = self._buffers[self._free.pop()]
        except IndexError:
            packed = SharedMemoryBuffer()
            self._buffers[packed.number] = packed
        packed.pack(value)
        return packed

    def prepare_result(self, make: Callable[[], Any]) -> SharedMemoryBuffer:
        """Like `prepare(make())`, without copying the arrays that `make` gets from `empty`.

        There is room for as many of them as in the largest earlier result.
        """
        free = (self._buffers[number] for number in self._free_results)
        packed = next((buffer for buffer in free if not buffer.has_arrays()), None)
        if packed is None:
            packed = SharedMemoryBuffer()
            self._buffers[packed.number] = packed
            self._results.add(packed.number)
        else:
            self._free_results.remove(packed.number)
        packed.pack_result(make, self._result_bytes)
        self._result_bytes = max(self._result_bytes, packed.array_bytes)
        return packed

    def deliver(self, packed: SharedMemoryBuffer) -> None:
        """Send a prepared object. Raise OSError if the peer has disconnected."""
        count = min(len(self._released), MAX_RELEASED)  # any thread may append meanwhile
        packed.send(self._line, [self._released.pop() for _ in range(count)])

    def withdraw(self, packed: SharedMemoryBuffer) -> None:
        """Discard a prepared object."""
        self._mark_free(packed.number)

    def _mark_free(self, number: int) -> None:
        if number in self._results:
            self._free_results.append(number)
        else:
            self._free.append(number)

    def receive(self) -> Any:
        """Wait for the next object. Raise EOFError if the peer has disconnected."""
        try:
            message, files, _, _ = socket.recv_fds(self._line, MESSAGE_BYTES, 1)
        except ConnectionResetError:  # it has left a message unread, but its own are still there
            return self.receive()
        if not message:
            raise EOFError
        if not files:  # the kernel drops a descriptor that it cannot install
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        table_start, table_size = HEADER.unpack_from(message)
        for released in array("Q", message[HEADER.size :]):
            self._mark_free(released)
        size = table_start + table_size
        number, mapping = self._map(files[0], size)
        memory = np.frombuffer(mapping, np.uint8)
        weakref.finalize(memory, self._released.append, number).atexit = False
        pickled, spans = pickle.loads(memory[table_start:size].data)
        arrays = [memory[start : start + length] for start, length in spans]
        if size < self._copy_below_bytes:
            return pickle.loads(pickled, buffers=map(_read_only_copy, arrays))
        return pickle.loads(pickled, buffers=arrays)

    def _map(self, file: int, size: int) -> tuple[int, mmap.mmap | memoryview]:
        """Map a buffer, close its descriptor, and return its number and mapping."""
        try:
            status = os.fstat(file)
            if not status.st_size:
                return status.st_ino, self._receive_private(size)
            mapping = self._maps.get(status.st_ino)
            if mapping is None or len(mapping) < size:
                mapping = mmap.mmap(file, status.st_size, prot=mmap.PROT_READ)
                self._maps[status.st_ino] = mapping
        finally:
            os.close(file)
        return status.st_ino, mapping

    def _receive_private(self, size: int) -> memoryview:
        content = memoryview(mmap.mmap(-1, size))
        for start in range(0, size, PIECE_BYTES):
            try:
                if not self._line.recv_into(content[start : start + PIECE_BYTES]):
                    raise EOFError
            except ConnectionError as e:
                raise EOFError from e
        return content.toreadonly()

    def wait(self, timeout_s: float | None) -> bool:
        """Return True as soon as `receive` would not block, or False after `timeout_s`."""
        timeout_ms = None if timeout_s is None else 1000 * max(timeout_s, 0.0)
        return bool(self._poller.poll(timeout_ms))

    def fileno(self) -> int:
        return self._line.fileno()

    def close(self) -> None:
        """Close the channel. Received arrays remain valid."""
        self._line.close()
        for packed in list(self._buffers.values()):
            packed.close()
        self._maps.clear()


def _read_only_copy(view: Array) -> Array:
    copy = view.copy()
    copy.flags.writeable = False  # so that small and large messages behave alike
    return copy
