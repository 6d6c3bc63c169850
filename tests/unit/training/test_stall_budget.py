"""The stall budget, on a simulated clock and in runs."""

import pytest

from workflow.runtime.dispatcher import TURN_S
from workflow.training.replay.pacing import Pacing
from workflow.training.replay.stall_budget import StallBudget


def simulate(share, *, period, step):
    """Return the stall fraction and the steps per sample; durations are in ticks of 10 ms."""
    tick = waiting = computed = stalled = free_at = 0
    budget = StallBudget(share, queue=4, clock=lambda: tick / 100)
    pacing = Pacing(parts=1, batches_per_sample=0, first_samples=1, most=8, budget=budget)
    for tick in range(20_000):
        if waiting == 4:
            stalled += 1
        else:
            computed += 1
            waiting += computed % period == 0
        if not pacing.holds(waiting):
            for _ in range(waiting):
                pacing.insert([0])
            waiting = 0
        if tick >= free_at and pacing.go_on():
            free_at = tick + step
    return stalled / tick, pacing.owed / pacing.samples


@pytest.mark.parametrize("step", [10, 5000])
@pytest.mark.parametrize("share", [0.0, 0.05, 0.5])
def test_the_budget_is_kept_however_slow_the_learners_are(share, step):
    assert simulate(share, period=5, step=step)[0] <= share + 0.001


@pytest.mark.parametrize("share", [0.01, 0.05, 0.5])
def test_the_budget_is_never_overdrawn_between_the_driver_s_turns(share):
    turn = held = 0
    budget = StallBudget(share, queue=4, clock=lambda: turn * TURN_S)
    for turn in range(5000):
        held += budget.holds(4, wanted=True)
        assert held <= share * (turn + 1)
    assert held > 0.8 * share * turn


def test_a_larger_budget_buys_more_training():
    rates = [simulate(share, period=5, step=10)[1] for share in (0.0, 0.5, 0.99)]
    assert rates[0] == pytest.approx(0.5, rel=0.05)  # the learners are never idle
    assert 1.1 * rates[0] < rates[1] < rates[2] <= 8


def test_a_slow_simulation_gets_the_full_rate():
    assert simulate(0.05, period=100, step=10) == pytest.approx((0, 8), abs=0.05)


@pytest.mark.parametrize("rates", [(4, 0), (0, 4)])
def test_a_budget_can_be_added_or_removed_on_resuming(rates):
    old, new = (Pacing(parts=1, batches_per_sample=r, first_samples=1, most=4) for r in rates)
    for _ in range(5):
        old.insert([0])
        old.go_on()
    new.load_state(old.state())
    assert new.owed == old.owed > 0


@pytest.mark.medium
@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_run_trains_less_and_loses_no_frame(run_small, request, inline):
    if not inline:
        request.getfixturevalue("ray_session")
    options = ["replay.stall_budget=0", "replay.batches_per_sample=20"]
    summary = run_small(*options, inline=inline).summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["frames_seen"] == summary["frames_produced"]
    assert 0 < summary["training_steps"] <= (5 if inline else 10) * summary["samples"]
