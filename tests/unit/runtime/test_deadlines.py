"""The dispatcher's deadlines, under a clock that advances by a second per turn."""

from types import SimpleNamespace

import pytest

from workflow.runtime import dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle

ACTOR = ActorHandle(name="learner-0", kind="learner", engine=None, host="here")


def call_of(method):
    return ActorFuture(node=ACTOR, method=method, reference=None, payloads=())


@pytest.mark.parametrize(("once_begun", "killed_s"), [(False, 6), (True, 100 + 20 + 4)])
def test_a_deadline_can_leave_out_the_actors_earlier_calls(monkeypatch, once_begun, killed_s):
    now, events = 0, []
    monkeypatch.setattr(dispatcher, "time", SimpleNamespace(monotonic=lambda: now))
    block = call_of("train")
    executor = SimpleNamespace(
        wait=lambda *_: [block] if now == 100 else [],
        result=lambda call: None,
        log_stacks=lambda node: events.append("stacks"),
        kill=lambda node: events.append("kill"),
    )
    calls = dispatcher.Dispatcher(executor)
    calls.expect(block, print, print, dispatcher.UNLIMITED)
    calls.expect(call_of("evaluate"), print, print, 5, slow_s=20, once_begun=once_begun)
    while not events and now < 1000:
        longest = ("train", now) if now < 100 else ("evaluate", now - 100)
        assert calls.longest_wait() == (ACTOR, *longest)
        now += 1
        calls.turn(0)
    assert (now, events) == (killed_s, ["stacks", "kill"])


def test_a_call_needs_a_deadline():
    call = call_of("train")
    with pytest.raises(TypeError, match="within_s"):
        dispatcher.Dispatcher(None).expect(call, print, print)
