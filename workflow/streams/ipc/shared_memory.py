"""An object with large arrays in memory that another process can map: copied once, not sent.

The memory has no name and no file: it is gone when the last process that holds it is. Linux only.
Objects travel by pickle: only a process and the child that it started share such a line.

Objects both ways between two processes: large arrays are shared memory, mapped once.

What is received is a view of the sender's memory, read-only. That memory is used again once nothing
refers to it any more, which the next message back tells. Objects travel by pickle: only a process
and the one that it started share such a line.
"""

from __future__ import annotations

import io
import mmap
import os
import pickle
import socket
import struct
import weakref
from typing import Any

import numpy as np

from workflow.errors import ConfigError, StreamBroken

ALIGN = 64  # [bytes] where an array begins
HEAD = struct.Struct("<4sQQ")  # what it is, where its table is, how long that is
PUT, DOOR, END = b"put ", b"door", b"end "


class _Pickler(pickle.Pickler):
    """Arrays of one repeated number stay small."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, np.ndarray) and value.ndim and value.size and not any(value.strides):
            return np.broadcast_to, (np.array(value.flat[0], value.dtype), value.shape)
        return NotImplemented


class SharedMemoryBuffer:
    """Memory for one object after another; grows when it must. Used by one thread at a time."""

    def __init__(self) -> None:
        if not hasattr(os, "memfd_create"):
            raise ConfigError(
                "on_full: a queue in front of the stream needs Linux (memfd_create). Use block."
            )
        self._file = os.memfd_create("billow", os.MFD_CLOEXEC)
        self._close = weakref.finalize(self, os.close, self._file)  # also where nobody closes it
        self.number = os.fstat(self._file).st_ino  # the same for whoever has the file
        self._map: mmap.mmap | None = None
        self._table = (0, 0)

    def pack(self, value: Any) -> None:
        """Copy an object in; what was there before is gone."""
        views: list[memoryview] = []
        text = io.BytesIO()
        _Pickler(text, protocol=5, buffer_callback=lambda b: views.append(b.raw())).dump(value)
        spans, at = [], 0
        for view in views:
            spans.append((at, view.nbytes))
            at += -(-view.nbytes // ALIGN) * ALIGN
        table = pickle.dumps((text.getvalue(), spans))
        room = self._room(at + len(table))
        target = np.frombuffer(room, np.uint8)
        for (start, size), view in zip(spans, views, strict=True):
            if size:
                target[start : start + size] = np.frombuffer(view, np.uint8)
        target[at : at + len(table)] = np.frombuffer(table, np.uint8)
        self._table = (at, len(table))

    def send(self, line: socket.socket) -> None:
        """Tell the other process where it is; it must not change before the answer."""
        socket.send_fds(line, [HEAD.pack(PUT, *self._table)], [self._file])

    def close(self) -> None:
        """Give the memory back."""
        self._map = None  # unmapped with its last view
        self._close()
        self._file = -1

    def _room(self, size: int) -> mmap.mmap:
        if self._map is None or len(self._map) < size:
            self._map = None
            os.ftruncate(self._file, size)
            self._map = mmap.mmap(self._file, size)
        return self._map


def receive(line: socket.socket) -> tuple[bytes, Any]:
    """What is to be done, and for PUT the object, as views of the sender's memory.

    Raises StreamBroken when the sender is gone.
    """
    message, files, _, _ = socket.recv_fds(line, HEAD.size, 1)
    if not message:
        raise StreamBroken("the producer is gone and did not say goodbye.")
    kind, at, size = HEAD.unpack(message)
    if kind != PUT:
        return kind, None
    (file,) = files
    try:
        room = memoryview(mmap.mmap(file, at + size, prot=mmap.PROT_READ))
    finally:
        os.close(file)
    text, spans = pickle.loads(room[at : at + size])
    return kind, pickle.loads(text, buffers=[room[start : start + n] for start, n in spans])


def send_command(line: socket.socket, kind: bytes) -> None:
    """Ask for something that needs no object."""
    line.send(HEAD.pack(kind, 0, 0))


class SharedMemoryChannel:
    """One end of a line of kind SOCK_SEQPACKET. Used by one thread."""

    def __init__(self, line: socket.socket) -> None:
        self._line = line
        self._parcels: dict[int, SharedMemoryBuffer] = {}
        self._free: list[int] = []  # of the parcels
        self._maps: dict[int, mmap.mmap] = {}  # the other side's parcels
        self._done: list[int] = []  # of those, what nothing refers to any more

    def send(self, value: Any) -> None:
        """Raises OSError when the other side is gone."""
        if self._free:
            packed = self._parcels[self._free.pop()]
        else:
            packed = SharedMemoryBuffer()
            self._parcels[packed.number] = packed
        done = [self._done.pop() for _ in range(len(self._done))]
        packed.pack((done, value))
        packed.send(self._line)

    def receive(self) -> Any:
        """The next object; waits for it. Raises EOFError when the other side is gone."""
        try:
            message, files, _, _ = socket.recv_fds(self._line, HEAD.size, 1)
        except ConnectionError as e:
            raise EOFError from e
        if not message:
            raise EOFError
        _, at, size = HEAD.unpack(message)
        number, room = self._map(files[0], at + size)
        whole = np.frombuffer(room, np.uint8)
        weakref.finalize(whole, self._done.append, number).atexit = False
        text, spans = pickle.loads(whole[at : at + size].data)
        done, value = pickle.loads(text, buffers=[whole[start : start + n] for start, n in spans])
        self._free += done
        return value

    def _map(self, file: int, size: int) -> tuple[int, mmap.mmap]:
        """Number and memory of the parcel behind a file, which is closed."""
        try:
            facts = os.fstat(file)
            known = self._maps.get(facts.st_ino)
            if known is None or len(known) < size:
                known = mmap.mmap(file, facts.st_size, prot=mmap.PROT_READ)
                self._maps[facts.st_ino] = known
        finally:
            os.close(file)
        return facts.st_ino, known

    def fileno(self) -> int:
        return self._line.fileno()

    def close(self) -> None:
        """Hang up. What was received stays as long as something refers to it."""
        self._line.close()
        for packed in self._parcels.values():
            packed.close()
        self._maps.clear()
