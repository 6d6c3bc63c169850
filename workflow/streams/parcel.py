"""An object with large arrays in memory that another process can map: copied once, not sent.

The memory has no name and no file: it is gone when the last process that holds it is. Linux only.
Objects travel by pickle: only a process and the child that it started share such a line.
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


class Parcel:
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


def order(line: socket.socket, kind: bytes) -> None:
    """Ask for something that needs no object."""
    line.send(HEAD.pack(kind, 0, 0))
