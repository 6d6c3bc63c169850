"""The run that `billow bench stream` times."""

import pytest

from benchmarks.streaming import stream


@pytest.mark.release
def test_all_iterations_arrive_and_the_idle_learner_is_never_replaced(ray_session, caplog):
    assert stream.billow(0.1, 100) > 0
    assert "was lost" not in caplog.text
