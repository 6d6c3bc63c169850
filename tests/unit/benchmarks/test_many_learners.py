"""The simulated cluster must keep up with the interfaces of the actors that it stands in for."""

import subprocess
import sys

import pytest

from benchmarks.pipeline import many_learners
from tests.support.checkout import ROOT

MEASURE = """
from benchmarks.pipeline import many_learners
many_learners.ROUND = 50
costs = many_learners.measure(many_learners.Case(2), rounds=1)
assert "shard" in costs and 0 < costs["calls"] < 16, costs
"""


@pytest.mark.release
def test_a_step_of_sixteen_learners_takes_less_than_one_call_each():
    command = [sys.executable, "-c", MEASURE]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


@pytest.mark.release
def test_waiting_in_stretched_steps_is_not_counted():
    def reading(steps, at_s):
        return many_learners.Reading(at_s, {"driver": 7 * steps + 30 * at_s})

    marks = {steps: reading(steps, 0.5 * steps) for steps in (200, 400, 600)}
    pauses = [reading(650, at_s) for at_s in (400, 408, 416)]
    assert many_learners.per_step(marks, pauses) == {"driver": pytest.approx(7 + 30 * 0.1)}
