"""Reducers that share the work, and stand still, come back, or become slower together."""

from functools import partial

import pytest

from tests.support.aggregation_kit import Reducing, use_fake_clock
from workflow.state.journal import Journal


@pytest.fixture
def clock(monkeypatch):
    return use_fake_clock(monkeypatch)


@pytest.fixture
def reducing(tmp_path, clock):
    with Journal(tmp_path / "run.jsonl", "run") as journal:
        yield partial(Reducing, journal)


def test_one_that_was_frozen_goes_on_alone_and_no_step_is_decided_twice(reducing, clock):
    run = reducing(2)
    first, second = run.all.nodes
    run.host.held.add(first)
    run.reduce(5)
    clock.sleep(0.1)
    run.all.watch()  # the other one is asked for all of it, and dies
    run.host.hold_new = True
    run.kill(second)
    run.turn()
    assert run.decided == [0, 1, 2, 3, 4]
    run.host.held.discard(first)
    run.turn()
    assert run.decided == [0, 1, 2, 3, 4, 5], "the other one is still being started"
    run.kill(run.all.nodes[1])
    run.turn()
    run.reduce(6)
    run.turn()
    run.host.held.clear()
    run.turn()
    assert run.decided == [0, 1, 2, 3, 4, 5, 6]


def test_all_but_one_may_freeze_and_come_back(reducing, clock):
    run = reducing(3)
    *frozen, last = run.all.nodes
    run.host.held |= set(frozen)
    run.reduce(5)
    for _ in range(2):
        clock.sleep(0.1)
        run.turn(1)
    run.host.hold_new = True
    run.kill(last)
    run.turn()
    run.host.held -= set(frozen)
    clock.sleep(0.1)
    run.turn()
    assert run.decided == [0, 1, 2, 3, 4, 5]


def test_reducers_that_all_become_slower_are_waited_for(reducing, clock):
    run = reducing(2)
    run.host.collect_s = 0.2  # ten times the patience
    run.reduce(5)
    until = clock.monotonic() + 20
    while len(run.decided) < 6:
        assert clock.monotonic() < until, "no attempt ever came to its end"
        run.turn(1)
        clock.sleep(0.002)
