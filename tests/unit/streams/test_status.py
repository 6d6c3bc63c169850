"""When a stream counts as stalled."""

from unittest.mock import Mock

import pytest

from workflow.data.types import StreamState
from workflow.streams import status as module


@pytest.mark.parametrize(
    ("foreign", "waits_s", "may_be_slow", "limit_s"),
    [
        (False, [], True, 10),
        (True, [], True, 300),
        (True, [], False, 10),
        (True, [0.1, 0.2], True, 10),
        (True, [40, 5], True, 120),
        (True, [40, *[1] * 8], True, 10),
    ],
)
def test_a_slow_simulation_is_stalled_only_once_it_is_late(
    monkeypatch, foreign, waits_s, may_be_slow, limit_s
):
    clock = Mock(**{"monotonic.return_value": 0.0})
    monkeypatch.setattr(module, "time", clock)
    status = module.StreamStatus(Mock(), silence_s=10, foreign=foreign)
    status.begin("simulation")
    status.set_state(StreamState.RUNNING, 0)
    for position, waited_s in enumerate([1000, *waits_s]):  # the start does not show the pace
        status.note_output(position, waited_s=waited_s)
        status.note_output(position, waited_s=0.0)  # from a second reader
    clock.monotonic.return_value = 10
    status.note_silence(0)
    for now, expected in [(limit_s, StreamState.RUNNING), (limit_s + 1, StreamState.STALLED)]:
        clock.monotonic.return_value = now
        status.check_stall(asked=False, last_iteration=0, may_be_slow=may_be_slow)
        assert status.state is expected
