"""The bookkeeping that keeps ranks and workers in step."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from workflow.driver.dataset.exchange import MAX_LEAD, BatchExchange
from workflow.errors import DataError

ALONE = {"worker": 0, "workers": 1, "loader": None}


def started(steps):
    exchange = BatchExchange(2)
    loops = [exchange.join(rank, **ALONE) for rank in (0, 1)]
    for step in range(steps):
        exchange.put([f"a{step}", f"b{step}"])
    return exchange, *loops


def test_ranks_that_prefetched_differently_continue_at_the_same_step():
    exchange, first, second = started(3)
    assert [exchange.get(first, i) for i in range(3)] == ["a0", "a1", "a2"]
    exchange.leave(second)
    again = exchange.join(0, **ALONE)
    exchange.put(["a3", "b3"])
    assert (exchange.get(again, 0), exchange.get(exchange.join(1, **ALONE), 0)) == ("a3", "b3")


def test_loops_that_would_miss_batches_fail():
    exchange, first, second = started(1)
    exchange.join(0, **ALONE)
    with pytest.raises(DataError, match="one iterator"):
        exchange.get(first, 0)
    assert exchange.get(second, 0) == "b0"
    with pytest.raises(DataError, match="on all ranks"):
        exchange.get(second, 1)


def test_a_rank_waits_for_a_slow_one_but_not_for_one_that_left():
    exchange, first, second = started(MAX_LEAD)
    for index in range(MAX_LEAD):
        exchange.get(first, index)
    with ThreadPoolExecutor() as pool:
        pending = pool.submit(exchange.get, first, MAX_LEAD)
        before = exchange.wanted(0.05)
        exchange.leave(second)
        after = exchange.wanted(60)
        exchange.end()
    assert (before, after, pending.result()) == (False, True, None)
