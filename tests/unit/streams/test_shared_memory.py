"""Frames in memory that two processes share, and frames that wait on disk: the same bits."""

import os
import socket
from dataclasses import replace

import numpy as np
import pytest

from tests.support import stream_kit as kit
from workflow.errors import StreamBroken
from workflow.streams.backpressure import IN_AN_ARCHIVE
from workflow.streams.ipc import shared_memory
from workflow.streams.ipc.shared_memory import SharedMemoryBuffer
from workflow.streams.spool import Spool


@pytest.fixture
def line():
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with here, there:
        yield here, there


def test_shared_memory_works_on_a_python_without_memfd_create(line, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda's builds
    packed = SharedMemoryBuffer()
    packed.pack(np.arange(3))
    packed.send(line[0])
    assert shared_memory.receive(line[1])[1].tolist() == [0, 1, 2]


def test_frames_arrive_as_they_were_and_the_memory_serves_again(line):
    packed = SharedMemoryBuffer()
    for iteration in kit.ITERATIONS:
        packed.pack(kit.frames(iteration))
        packed.send(line[0])
        kind, got = shared_memory.receive(line[1])
        assert kind == shared_memory.PUT
        for frame, wanted in zip(got, kit.frames(iteration), strict=True):
            assert replace(frame, arrays={}) == replace(wanted, arrays={})
            assert frame.arrays.keys() == wanted.arrays.keys()
            for name, array in wanted.arrays.items():
                assert frame.arrays[name].dtype == array.dtype
                np.testing.assert_array_equal(frame.arrays[name], array)
        del got, frame
    packed.close()


def test_arrays_of_one_number_and_strided_ones_travel_too(line):
    wide = np.arange(20.0).reshape(4, 5)
    arrays = {
        "one": np.broadcast_to(np.float32(3.5), (10**6,)),
        "cut": wide[::2, 1:],
        "none": wide[:0],
    }
    packed = SharedMemoryBuffer()
    packed.pack(arrays)
    assert packed._table[0] + packed._table[1] < 10_000
    packed.send(line[0])
    _, got = shared_memory.receive(line[1])
    for name, array in arrays.items():
        assert got[name].dtype == array.dtype
        np.testing.assert_array_equal(got[name], array)
    assert got["one"].strides == (0,)
    del got
    packed.close()


def test_orders_without_an_object_and_a_sender_that_is_gone(line):
    shared_memory.send_command(line[0], shared_memory.END)
    assert shared_memory.receive(line[1]) == (shared_memory.END, None)
    line[0].close()
    with pytest.raises(StreamBroken, match="without closing the stream"):
        shared_memory.receive(line[1])


def test_what_waits_on_disk_comes_back_bit_equal_and_in_order_and_leaves_nothing_behind(tmp_path):
    folder = tmp_path / "spool"
    spool = Spool(folder, kit.series())
    put, taken = 0, 0
    for puts, takes in ((3, 2), (16, 9), (1, 9)):  # full archives go, one is half drained
        for _ in range(puts):
            spool.put(kit.frames(put))
            put += 1
        for _ in range(takes):
            for frame, wanted in zip(spool.take(), kit.frames(taken), strict=True):
                kit.assert_equal_frames(frame, wanted, kit.series())
                assert frame.box == wanted.box
            taken += 1
        on_disk = len(list(folder.glob("*/*")))
        assert on_disk == -(-put // IN_AN_ARCHIVE) - taken // IN_AN_ARCHIVE
    assert put == taken
    spool.close()
    assert not folder.exists()


def test_a_spool_keeps_the_other_files_in_its_folder(tmp_path):
    (tmp_path / "000000").write_text("results")
    spool = Spool(tmp_path, kit.series())
    spool.put(kit.frames(0))
    spool.close()
    assert [file.read_text() for file in tmp_path.iterdir()] == ["results"]
