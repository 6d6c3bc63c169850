"""A receiver holds what it reads and no more, however much has passed through it."""

import pytest

from benchmarks.streaming import stream_memory

pytestmark = [pytest.mark.slow, pytest.mark.no_forks]

MB = 1e6
CONSTANT = 4 * MB  # sizes of malloc's pieces, and what is small


def test_a_receiver_takes_no_more_memory_than_two_steps():
    assert 10 * MB < stream_memory.growth(300, 10) <= 2 * 10 * MB + CONSTANT
