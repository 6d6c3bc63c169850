"""A sole gradient is the update, unless it is not finite."""

import math

import pytest
import torch

from learners.peers.sole import SoleGradient
from learners.state.layout import UNUSED
from workflow.averaging.blocks import Block, Contribution, GradientShape, StepReport


def step(values):
    """Take a step with two derivatives, a flag and the change of a buffer."""
    sole, report = SoleGradient(GradientShape(4, 2, 1), torch.device("cpu")), StepReport()

    def compute(gradient, out, ready):
        out.copy_(torch.tensor(values))
        report.losses[gradient.name] = ({"total": 7.0}, 0.0)

    inputs = [Contribution("a", 0, (0,))]
    sole.prepare(
        Block(number=0, steps={0: inputs}, aggregators=(), replicas=1, timeout_s=0, quorum=1)
    )
    with pytest.raises(StopIteration) as end:
        next(sole.step(0, compute, report))
    return end.value.value, report, sole.all_used


@pytest.mark.parametrize("scale", [0.0, 1.0, 2.0**100])
def test_a_finite_gradient_is_applied_as_it_is(scale):
    update, report, _ = step([3 * scale, 4 * scale, 0.0, 0.0])
    assert update.tolist() == [3 * scale, 4 * scale, 0, 0]
    assert (report.metrics["norm"], report.totals, report.skipped) == (5 * scale, [7.0], "")


@pytest.mark.parametrize("value", [math.nan, -math.inf])
def test_a_gradient_that_is_not_finite_skips_the_step(value):
    update, report, _ = step([1.0, value, 0.0, 0.0])
    assert (update, report.rejected) == (None, ("a",))
    assert "0 usable" in report.skipped


@pytest.mark.parametrize(("flag", "all_used"), [(0.0, True), (UNUSED, False)])
def test_only_flags_mark_unused_parameters(flag, all_used):
    assert step([1.0, 0.0, flag, 1.0])[2] == all_used
