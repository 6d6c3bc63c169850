"""Calls through a node's relay keep their order, and fail or lag one by one."""

import os
import signal
import time

import pytest
import ray

from workflow.errors import NodeLost
from workflow.runtime.executor import RefList, SharedArgument, call_each
from workflow.runtime.ray_executor import RayExecutor
from workflow.runtime.relays import RelayedCall

pytestmark = pytest.mark.slow


class Notebook:
    def __init__(self):
        self.notes = []

    def note(self, text, pause_s=0.0):
        time.sleep(pause_s)
        if text == "raise":
            raise ValueError("as asked")
        self.notes.append(text)
        return [*self.notes]


@pytest.fixture
def cluster(ray_session):
    """An executor that takes this machine for a node of a cluster, and four of its actors."""
    executor = RayExecutor(address=None, object_store_mb=256, cpus={}, gpus={})
    starts = [executor.start(f"learner-{i}", "learner", Notebook, {}) for i in range(4)]
    for node, call in starts:
        about = executor.result(call)
        node.pid, node.host = about.pid, about.host
        executor._node_ids[node] = about.node_id
    until = time.monotonic() + 60
    while not executor._relays.is_ready(about.node_id, lambda: True):
        assert time.monotonic() < until
        time.sleep(0.05)
    yield executor, [node for node, _ in starts]
    executor.close()


def note(executor, nodes, *arguments):
    calls = call_each(executor, "note", [(node, arguments) for node in nodes])
    assert all(isinstance(call, RelayedCall) for call in calls)
    return calls


def completed(executor, calls, count):
    """Wait until so many calls are complete, and return those."""
    until = time.monotonic() + 60
    while len(done := executor.wait(calls, 0.1)) < count:
        assert time.monotonic() < until
    return done


def test_order_errors_and_faults(cluster):
    executor, nodes = cluster
    first = nodes[0]
    note(executor, nodes, SharedArgument("a"), 0.3)
    executor.call(first, "note", "b")
    executor.call(first, "note", "raise", 0.3)  # which must not fail what waits for it
    note(executor, nodes, RefList([executor.keep("c")]))
    last = note(executor, nodes, "d")
    notes = [executor.result(call) for call in last]
    assert notes == [["a", "b", ["c"], "d"]] + 3 * [["a", ["c"], "d"]]

    calls = call_each(executor, "note", [(n, ["raise" if n is first else "e"]) for n in nodes])
    with pytest.raises(ValueError, match="as asked"):
        executor.result(calls[0])
    assert [executor.result(call)[-1] for call in calls[1:]] == ["e"] * 3

    os.kill(first.pid, signal.SIGSTOP)
    calls = note(executor, nodes, "f")
    assert completed(executor, calls, 3) == calls[1:]
    assert executor.result(executor.call(nodes[1], "note", "g"))[-2:] == ["f", "g"]
    os.kill(first.pid, signal.SIGCONT)
    assert executor.result(*completed(executor, calls[:1], 1))[-1] == "f"

    os.kill(first.pid, signal.SIGKILL)
    calls = note(executor, nodes, "h")
    completed(executor, calls, 4)
    with pytest.raises(NodeLost, match="learner-0"):
        executor.result(calls[0])
    assert [executor.result(call)[-1] for call in calls[1:]] == ["h"] * 3


@pytest.mark.parametrize("delay_s", [None, 0.5], ids=["idle", "busy"])
@pytest.mark.parametrize("sign", [signal.SIGKILL, signal.SIGSTOP])
def test_a_failed_relay_is_named_and_replaced_and_costs_no_call(
    cluster, monkeypatch, caplog, sign, delay_s
):
    monkeypatch.setattr("workflow.runtime.relays.SILENT_S", 1.0)
    executor, nodes = cluster
    ((node_id, relay),) = executor._relays._relays.items()
    pid = ray.get(relay.actor.__ray_call__.remote(lambda _: os.getpid()))
    if delay_s is None:
        os.kill(pid, sign)
    calls = note(executor, nodes, "a", 1.0)
    calls += [executor.call(nodes[0], "note", "b"), *note(executor, nodes, "c")]
    if delay_s is not None:
        time.sleep(delay_s)
        os.kill(pid, sign)
    completed(executor, calls, 9)
    found = ["".join(executor.result(call)) for call in calls]
    assert found == [*4 * ["a"], "ab", "abc", *3 * ["ac"]]
    assert caplog.text.count("The relay on") == 1
    if sign == signal.SIGSTOP:  # it now makes its calls a second time
        os.kill(pid, signal.SIGCONT)
    while not executor._relays.is_ready(node_id, lambda: True):
        time.sleep(0.05)
    found = ["".join(executor.result(call)) for call in note(executor, nodes, "d")]
    assert found == ["abcd", *3 * ["acd"]]
