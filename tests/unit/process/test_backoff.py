"""The pauses of a loop that polls."""

import pytest

from workflow.system.backoff import Backoff


@pytest.mark.parametrize("wait_s", [1e-3, 0.01, 0.3, 20])
def test_a_wait_takes_few_polls_and_is_prolonged_only_a_little(wait_s):
    backoff, pauses_s = Backoff(2e-4), []
    while sum(pauses_s) < wait_s:
        pauses_s.append(backoff.next_s())
    assert sum(pauses_s) - wait_s <= max(2e-3, wait_s / 10)
    assert len(pauses_s) <= 5 + wait_s / 2e-3
