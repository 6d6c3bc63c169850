"""Objects cross the shared-memory channel unchanged, and its buffers are reused."""

import os
import socket
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from tests.support import stream_kit as kit
from workflow.system.process.channel import SharedMemoryChannel


@pytest.fixture
def ends(request):
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    receiver = SharedMemoryChannel(there, copy_below_bytes=getattr(request, "param", 0))
    with closing(SharedMemoryChannel(here)) as sender, closing(receiver):
        yield sender, receiver


def exchange(ends, value):
    """Send a value, and an answer that releases whatever the receiver has dropped."""
    sender, receiver = ends
    sender.send(value)
    received = receiver.receive()
    receiver.send(None)
    sender.receive()
    return received


def test_shared_memory_works_on_a_python_without_memfd_create(ends, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda's builds
    assert exchange(ends, np.arange(3)).tolist() == [0, 1, 2]


def test_frames_arrive_unchanged(ends):
    for iteration in kit.ITERATIONS:
        received = exchange(ends, kit.frames(iteration))
        for frame, wanted in zip(received, kit.frames(iteration), strict=True):
            assert replace(frame, arrays={}) == replace(wanted, arrays={})
            assert frame.arrays.keys() == wanted.arrays.keys()
            for name, array in wanted.arrays.items():
                assert frame.arrays[name].dtype == array.dtype
                np.testing.assert_array_equal(frame.arrays[name], array)


def test_broadcast_strided_and_empty_arrays(ends):
    wide = np.arange(20.0).reshape(4, 5)
    constant = np.broadcast_to(np.float32(3.5), (10**6,))
    arrays = {"constant": constant, "strided": wide[::2, 1:], "empty": wide[:0]}
    received = exchange(ends, arrays)
    for name, array in arrays.items():
        assert received[name].dtype == array.dtype
        np.testing.assert_array_equal(received[name], array)
    assert received["constant"].strides == (0,)


@pytest.mark.parametrize(("ends", "buffers"), [(0, 20), (2**20, 1)], indirect=["ends"])
def test_kept_arrays_stay_valid_and_only_views_occupy_buffers(ends, buffers):
    kept = [exchange(ends, np.full(100, n)) for n in range(20)]
    assert [set(array) for array in kept] == [{n} for n in range(20)]
    assert not kept[0].flags.writeable
    assert len(ends[0]._buffers) == buffers


def test_dropped_arrays_free_their_buffer(ends):
    for n in range(20):
        exchange(ends, np.full(100, n))
    assert len(ends[0]._buffers) == 2


def test_a_closed_peer_is_the_end_of_the_channel(ends):
    ends[0].close()
    with pytest.raises(EOFError):
        ends[1].receive()
