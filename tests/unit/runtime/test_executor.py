"""Nodes in one thread, and the inbox that drives them."""

import itertools
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tests.support.fake_clock import FakeClock
from workflow.errors import BillowError, CheckpointError, DeliberateLoss, IterationSkipped, NodeLost
from workflow.ingest.messages import FeedUpdate, MemberResult
from workflow.runtime.dispatcher import UNLIMITED, Dispatcher, RestartBudget, on_actor_lost
from workflow.runtime.executor import (
    ConcatRefs,
    InlineExecutor,
    RefItem,
    RefList,
    SharedArgument,
    flatten,
    unflatten,
)
from workflow.runtime.ray_executor import _Actor


class Lasting:
    """Something new each time, after so many seconds."""

    def __init__(self, seconds):
        self._seconds = seconds

    def look(self):
        time.sleep(self._seconds)
        return ("new",)


def test_what_takes_its_time_is_not_held_back_for_more(monkeypatch):
    FakeClock().install(monkeypatch, _Actor, Lasting)
    assert [
        len(_Actor(Lasting, {"seconds": s}).gather(("look", 9, 0, 1, (), False))[0])
        for s in (0.05, 0)
    ] == [
        1,
        9,
    ]


def fatal(error):
    raise error


class Counter:
    def __init__(self, start):
        self.value = start

    def add(self, *amounts):
        self.value += sum(amounts)
        return self.value

    def add_all(self, amounts, more):
        return self.add(*amounts, more)

    def split(self):
        return "receipt", [1, 2], [3]

    def nothing(self):
        return None

    def fail(self):
        raise NodeLost("on purpose")


@pytest.fixture
def host():
    return InlineExecutor()


def start(host, value=0):
    node, call = host.start("counter", "test", Counter, {"start": value})
    assert host.result(call).host
    return node


def test_a_call_gives_its_receipt_and_leaves_payloads_for_later_calls(host):
    node = start(host)
    call = host.call(node, "split", payloads=2)
    assert host.result(call) == "receipt"
    listed = host.call(node, "add_all", ConcatRefs(list(call.payloads)), 10)
    assert host.result(listed) == 16


def test_what_is_gathered_has_its_payloads_beside_it(host):
    node = start(host)
    call = host.gather(node, "split", most=3, payloads=2, wait_s=0.0)
    assert list(zip(host.result(call), call.payloads, strict=True)) == [("receipt", ([1, 2], [3]))]
    assert host.result(host.gather(node, "nothing", most=3, payloads=2, wait_s=0.0)) is None
    with pytest.raises(NodeLost, match="on purpose"):
        host.result(host.gather(node, "fail", most=3, payloads=2, wait_s=0.0))


def test_fetched_payloads_come_with_the_result(host):
    call = host.gather(start(host), "split", most=1, payloads=2, wait_s=0.0, fetched=True)
    assert host.result(call) == ["receipt"]
    assert call.payloads == (([1, 2], [3]),)


def test_list_arguments_survive_the_journey():
    arguments = (1, RefList([2, 3]), ConcatRefs([[4], [], [5, 6]]), RefList([]), "x")
    assert unflatten(*flatten(arguments)) == [1, [2, 3], [4, 5, 6], [], "x"]


def test_items_of_one_stored_list_share_an_argument():
    stored = ["a", "b", "c"]
    items = RefList([RefItem(stored, 2), RefItem(stored, 0), "d"])
    flat, spans = flatten([items, RefItem(stored, 1), SharedArgument("e")])
    assert flat == [stored, "d", stored, "e"]
    assert unflatten(flat, spans) == [["c", "a", "d"], "b", "e"]


def test_a_failed_call_fails_the_calls_that_use_its_payload(host):
    node = start(host)
    failed = host.call(node, "fail", payloads=1)
    after = host.call(node, "add", failed.payloads[0])
    for call in (failed, after):
        with pytest.raises(NodeLost, match="on purpose"):
            host.result(call)


def test_a_node_taken_down_is_lost_and_another_is_not(host):
    gone, there = start(host), start(host, 5)
    host.kill(gone)
    with pytest.raises(NodeLost, match="the actor was killed"):
        host.result(host.call(gone, "add", 1))
    assert host.result(host.call(there, "add", 1)) == 6


def test_the_inbox_gives_each_answer_to_who_expects_it(host):
    inbox, node, got, lost = Dispatcher(host), start(host), [], []
    inbox.expect(host.call(node, "add", 1), got.append, fatal, UNLIMITED)
    inbox.expect(host.call(node, "fail"), got.append, lost.append, UNLIMITED)
    inbox.turn(0.0)
    assert got == [1]
    assert isinstance(lost[0], NodeLost)
    assert len(inbox) == 0


def test_a_forgotten_call_is_dealt_to_nobody(host):
    inbox, node, got = Dispatcher(host), start(host), []
    call = inbox.expect(host.call(node, "add", 1), got.append, fatal, UNLIMITED)
    inbox.forget(call)
    inbox.turn(0.0)
    assert got == []


def test_an_answer_may_make_a_later_one_of_no_interest(host):
    inbox, node, got = Dispatcher(host), start(host), []
    second = host.call(node, "add", 2)
    inbox.expect(host.call(node, "add", 1), lambda _: inbox.forget(second), fatal, UNLIMITED)
    inbox.expect(second, got.append, fatal, UNLIMITED)
    inbox.turn(0.0)
    assert got == []


def test_an_error_nobody_handles_ends_the_run(host):
    inbox, node = Dispatcher(host), start(host)
    inbox.expect(host.call(node, "fail"), print, fatal, UNLIMITED)
    with pytest.raises(BillowError, match="on purpose"):
        inbox.turn(0.0)


def test_who_cannot_do_what_any_node_can_ends_the_run_unless_it_died():
    lost = []
    failed = on_actor_lost(lost.append)
    failed(NodeLost("gone"))
    assert len(lost) == 1
    with pytest.raises(CheckpointError):
        failed(CheckpointError("torn"))


@pytest.mark.parametrize(("way", "options"), [("call", {}), ("gather", {"most": 1})])
@pytest.mark.parametrize("skips", [True, False])
def test_an_inline_reader_does_not_pause_after_a_skipped_output(monkeypatch, way, options, skips):
    class Reader:
        def poll(self):
            if skips:
                raise IterationSkipped("it was deleted")

    executor, pauses = InlineExecutor(), []
    monkeypatch.setattr("time.sleep", pauses.append)
    reader, _ = executor.start("reader", "transform", Reader, {})
    executor.wait([getattr(executor, way)(reader, "poll", payloads=0, wait_s=1, **options)], 1)
    assert len(pauses) == (0 if skips else 1)


def test_restarts_are_counted_by_node_and_limited():
    restarts = RestartBudget(limit=2, progress=itertools.count().__next__)
    restarts.note("a", "x")
    restarts.note("b", NodeLost("moved to another host"))
    restarts.note("c", DeliberateLoss("in any words"))
    assert restarts.by_node == {"a": 1, "b": 1}
    with pytest.raises(NodeLost, match="after 2 restarts"):
        restarts.note("a", "killed")


@pytest.mark.parametrize(
    ("interval_s", "steps", "survived"), [(1900, 1, 50), (1700, 1, 2), (10_000, 0, 2)]
)
def test_rare_restarts_go_on_and_a_fast_or_slow_crash_loop_ends(interval_s, steps, survived):
    done = []
    restarts = RestartBudget(
        limit=2, clock=lambda: len(done) * interval_s, progress=lambda: len(done) * steps
    )
    with suppress(NodeLost):
        while len(done) < 50:
            done.append(restarts.note("a", "killed"))
    assert len(done) == survived


NO_OUTPUTS = MemberResult(transformed=[], feeds={0: FeedUpdate()}, warnings=(), polled_s=0.0)


@pytest.mark.parametrize("nothing", [None, NO_OUTPUTS], ids=["stream", "ensemble"])
def test_an_inline_run_sleeps_only_while_its_polls_find_nothing(monkeypatch, nothing):
    pauses = []
    monkeypatch.setattr(
        "workflow.runtime.executor.time",
        SimpleNamespace(sleep=pauses.append, monotonic=time.monotonic),
    )
    executor = InlineExecutor()
    node, _ = executor.start("reader", "transform", lambda: {"empty": nothing, "full": 1}, {})

    def turn(*others):
        poll = executor.call(node, "get", "empty", wait_s=1)
        gather = executor.gather(node, "get", most=1, payloads=0, wait_s=1, arguments=["absent"])
        assert executor.wait([poll, gather, *others], 0.2) == [poll, gather, *others]

    for _ in range(200):
        turn()
    assert sum(pauses) > 10
    assert max(pauses) <= 0.1
    pauses.clear()
    turn(executor.call(node, "get", "full", wait_s=1))
    turn(executor.call(node, "get", "absent"))  # work without a result
    assert not pauses
    turn()
    assert 0 < sum(pauses) < 1e-3
