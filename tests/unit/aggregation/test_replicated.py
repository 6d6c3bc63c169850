"""Crews of reducers that check each other: one stands still, is late, or dies as a whole."""

from functools import partial

import pytest

from learners.reducers import mean
from learners.reducers.averager import Averager
from learners.reducers.reducer import Reducer
from learners.reducers.replica import ReplicaReducer
from tests.support.aggregation_kit import NAMES, Reducing, use_fake_clock
from workflow.averaging import Direct
from workflow.compat.adapters.training.aggregation.replicated import (
    ReplicaGroupAggregator,
    ReplicatedAggregator,
)
from workflow.compat.adapters.training.aggregation.sharded import ShardedAggregator
from workflow.digests import digest_of
from workflow.state.journal import Journal


class Crews(Reducing):
    """Three crews of so many, driven by hand."""

    def reducers(self, driver, count):
        use = {"use": Averager}
        start = lambda name: self.host.start(name, "reducer", ReplicaReducer, use)  # noqa: E731
        crew = partial(ShardedAggregator, driver, start=start, count=count, averaging=Direct())
        return ReplicaGroupAggregator(driver, [crew(quorum=1, first=i * count) for i in range(3)])


@pytest.fixture
def clock(monkeypatch):
    return use_fake_clock(monkeypatch)


@pytest.fixture
def crews(tmp_path, clock):
    with Journal(tmp_path / "run.jsonl", "run") as journal:
        yield Crews(journal, 2)


def test_nobody_waits_for_a_crew_that_stands_still(crews, clock):
    still = set(crews.all.nodes[2:4])
    crews.host.held |= still
    for step in range(5, 11):
        crews.reduce(step)
        crews.turn()
    assert crews.decided == list(range(11))
    assert len(crews.inbox) <= 4, "it is asked for this step and whether it is there, no more"
    crews.host.held -= still
    crews.host.held |= {crews.all.nodes[0], crews.all.nodes[1]}
    crews.reduce(11)
    crews.turn()
    clock.sleep(0.1)
    crews.turn()
    assert crews.decided == list(range(12)), "the two others are enough"
    assert len(crews.all.nodes) == 6, "nobody was left out"


class Hasty(Crews):
    """Who does not answer for so long is frozen, however fast steps follow each other."""

    patience_s = 0.3


def test_a_reducer_that_is_frozen_for_ever_is_replaced(tmp_path, clock):
    with Journal(tmp_path / "run.jsonl", "run") as journal:
        crews = Hasty(journal, 2)
        frozen, step = crews.all.nodes[2], 5
        crews.host.held.add(frozen)
        until = clock.monotonic() + 3
        while frozen in crews.all.nodes and clock.monotonic() < until:
            clock.sleep(0.01)
            crews.reduce(step := step + 1)
            crews.turn()
        assert frozen not in crews.all.nodes
        assert [node.name for node in crews.all.nodes] == [f"reducer-{i}" for i in range(6)]
        assert crews.decided[-1] == step


def test_a_crew_that_is_killed_is_replaced(crews):
    for node in crews.all.nodes[:2]:
        crews.kill(node)
    assert [node.name for node in crews.all.nodes] == [f"reducer-{i}" for i in range(6)]
    crews.host.held |= {crews.all.nodes[4], crews.all.nodes[5]}
    crews.reduce(5)
    crews.turn()
    assert crews.decided == list(range(6))


class Checked(Reducing):
    """Three that each see all offers."""

    def reducers(self, driver, count):
        use = {"use": Reducer, "rule": mean, "quorum": 1}
        start = lambda name: self.host.start(name, "reducer", ReplicaReducer, use)  # noqa: E731
        return ReplicatedAggregator(driver, start=start, copies=count)


def test_from_a_checkpoint_each_gets_the_memory_that_most_of_them_had(tmp_path):
    with Journal(tmp_path / "run.jsonl", "run") as journal:
        reducers = Checked(journal, 3)
        told = {name: reducers.host.fetch(kept) for name, kept in reducers.all.state().items()}
        right = told["reducer-0"]
        assert right.keys() == {f"agreement/{name}" for name in NAMES}
        told["reducer-0"] = {name: -table for name, table in right.items()}  # it lies
        for saved in (told, {**told, "reducer-1": {}}):
            reducers.all.load_state(lambda name, saved=saved: saved.get(name, {}))
            reducers.turn()
            for node in reducers.all.nodes:
                have = reducers.host.result(reducers.host.call(node, "state"))
                most = right if saved is told else {}
                assert digest_of(have) == digest_of(most), node.name
