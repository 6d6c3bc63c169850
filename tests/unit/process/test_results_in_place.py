"""Arrays that are made in a channel's buffer are neither copied nor overwritten while in use."""

import socket
from contextlib import closing

import numpy as np
import pytest

from workflow.system.process.channel import SharedMemoryChannel, empty

SIZE = 2**13


@pytest.fixture
def transfer():
    first, second = map(
        SharedMemoryChannel, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    )

    def transfer(value, sizes=(SIZE,)):
        """Return the sender's arrays, the receiver's, and the buffer's number."""
        made = []

        def make():
            made.extend(empty((size,), "f4") for size in sizes)
            for i, array in enumerate(made):
                array[:] = value + i
            return made

        second.send("a request, which releases buffers")
        first.receive()
        packed = first.prepare_result(make)
        first.deliver(packed)
        return made, second.receive(), packed.number

    with closing(first), closing(second):
        transfer(0)  # shows the size
        yield transfer


def test_the_receiver_sees_the_memory_that_was_filled(transfer):
    (made,), (received,), _ = transfer(1)
    made[0] = 7
    assert received[:2].tolist() == [7, 1]


def test_one_buffer_is_reused(transfer):
    assert len({transfer(value)[2] for value in range(5)}) == 1


@pytest.mark.parametrize("side", [0, 1])
def test_an_array_that_either_side_keeps_is_not_overwritten(transfer, side):
    kept = transfer(1)[side][0][5:]
    for value in range(2, 6):
        transfer(value)
    assert (kept == 1).all()


def test_results_of_changing_sizes_arrive_whole(transfer):
    rng = np.random.default_rng(0)
    for value in range(40):
        sizes = rng.integers(3 * SIZE, size=rng.integers(5)).tolist()
        received = transfer(value, sizes)[1]
        assert [a.tolist() for a in received] == [[value + i] * n for i, n in enumerate(sizes)]
