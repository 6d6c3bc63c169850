"""One trial of the kinds that `benchmarks` makes a hundred of, at a moment that is drawn anew."""

import random

import pytest

from benchmarks.faults import kill_producers, kill_readers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_session")]


@pytest.mark.parametrize(
    ("trial", "how"),
    [
        (kill_readers.trial, "one"),
        (kill_readers.trial, "two"),
        (kill_producers.trial, "stop"),
        (kill_producers.trial, "wait"),
        (kill_producers.trial, "file"),
    ],
)
def test_a_trial_ends_as_it_must(tmp_path, trial, how):
    seed = random.SystemRandom().randrange(2**32)
    outcome = trial(tmp_path / "trial", random.Random(seed), how)
    assert not outcome.wrong, f"seed {seed}: {outcome}"


def test_a_simulation_that_dies_in_its_goodbye_is_not_waited_for(tmp_path):
    """This seed kills it 52 ms after its last iteration, which readers have yet to read."""
    outcome = kill_producers.trial(tmp_path / "trial", random.Random(4224233434), "wait")
    assert not outcome.wrong, outcome
