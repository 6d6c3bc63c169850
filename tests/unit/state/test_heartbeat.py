"""A run says that it is alive: in the turns of its loop, or by itself where there are none."""

import time

import pytest

from tests.support.fake_clock import FakeClock
from workflow.state import liveness
from workflow.state.journal import HEARTBEAT, Journal, read_journal
from workflow.state.liveness import Heartbeat


@pytest.mark.medium
@pytest.mark.serial
def test_it_beats_by_itself_or_in_turns(tmp_path, monkeypatch):
    monkeypatch.setattr(liveness, "EVERY_S", 0.01)

    def beats():
        return sum(event["event"] == HEARTBEAT for event in read_journal(journal.path))

    with Journal(tmp_path / "run.jsonl", "run") as journal:
        beat = Heartbeat(journal)
        until = time.monotonic() + 20
        while beats() < 3:
            assert time.monotonic() < until
        beat.by_itself = False
        time.sleep(0.05)  # it may be at it
        before = beats()
        time.sleep(0.1)
        assert beats() == before, "a loop that hangs is silent"
        FakeClock(time.monotonic()).install(monkeypatch, Heartbeat)
        beat.turn()
        beat.turn()
        assert beats() == before + 1
        beat.close()
