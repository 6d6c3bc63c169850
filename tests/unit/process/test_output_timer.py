"""The time of an output, whichever way a solver spreads its work over them."""

import time

import pytest

from workflow.scoring.cost import StepCost, StepTimer, Timing
from workflow.system import output_timer

STEP_S, HANDOVER_S = 0.03, 1e-4
COST = StepCost(grid=(16,), outputs=1, model=Timing(0.01))


class Clocks:
    wall_s = waited_s = 0.0

    def advance(self, seconds, waiting=0.0):
        self.wall_s += seconds
        self.waited_s += waiting * seconds


@pytest.fixture
def clocks(monkeypatch):
    clocks = Clocks()
    monkeypatch.setattr(time, "perf_counter", lambda: clocks.wall_s)
    for module in ("workflow.system.output_timer", "workflow.scoring.cost"):
        monkeypatch.setattr(f"{module}.core_wait_s", lambda thread="": clocks.waited_s)
    return clocks


def pace(clocks, durations, waiting=0.0, set_up_s=0.0):
    timer = output_timer.OutputTimer(set_up_s)
    for seconds in durations:
        timer.start()
        clocks.advance(seconds + HANDOVER_S, waiting)
        timer.stop()
        clocks.advance(7.0, waiting=1)  # the run has the control
    return timer.pace()


def chunk(outputs):
    return [outputs * STEP_S] + [0.0] * (outputs - 1)


SOLVERS = {
    "steady": [STEP_S] * 30,
    "compiles first": [60, 60] + [STEP_S] * 28,
    "compiles later": [STEP_S] * 4 + [60] + [STEP_S] * 25,
    "pairs": chunk(2) * 15,
    "three chunks": chunk(10) * 3,
    "a start and chunks": [0.0, *chunk(10) * 3],
    "compiles a chunk": [60, *chunk(10) * 4],
    "stops within a chunk": (chunk(20) * 4)[:62],
    "growing chunks": [seconds for n in (2, 4, 8, 16) for seconds in chunk(n)],
}


@pytest.mark.parametrize("name", SOLVERS)
def test_an_output_costs_its_share_of_the_work(clocks, name):
    cost = COST.with_paces([pace(clocks, SOLVERS[name])], 1)
    assert cost.simulation.seconds == pytest.approx(STEP_S + HANDOVER_S)
    assert "faster than the simulation, by a factor of 3.0" in cost.sentences()[-1]


@pytest.mark.parametrize(
    ("durations", "set_up_s"),
    [
        (chunk(30), 0),
        ([0, *chunk(30)], 0),
        ([0, 0, 0, *chunk(30)], 0),
        (chunk(15) * 2, 0),
        ([0] * 30, 1),
    ],
    ids=["at once", "after the start", "later", "two chunks", "before the writer"],
)
def test_work_that_looks_like_a_set_up_gives_no_time(clocks, durations, set_up_s):
    cost = COST.with_paces([pace(clocks, durations, set_up_s=set_up_s)], 1)
    assert cost.simulation is None
    assert "may have computed many outputs at once" in cost.sentences()[-1]


def test_a_fast_solver_is_timed_also_if_its_first_member_compiles(clocks):
    paces = [pace(clocks, [first] + [0.0] * 30) for first in (60, 0, 0)]
    assert "SLOWER than the simulation" in COST.with_paces(paces, 1).sentences()[-1]


def test_a_set_up_that_would_reverse_the_comparison_gives_no_factor(clocks):
    slow_handover = pace(clocks, [3.0] + [0.005] * 29)
    text = COST.with_paces([slow_handover], 1).sentences()[-1]
    assert text.endswith("not compared, as that of the simulation is only an estimate.")


def test_a_solver_that_waits_for_a_core_gives_no_factor(clocks):
    text = COST.with_paces([pace(clocks, [STEP_S] * 9, waiting=0.5)], 1).sentences()[-1]
    assert text.endswith("not compared, as that of the simulation was measured on a busy machine.")


@pytest.mark.parametrize(
    ("shares", "doubt"),
    [
        ([0, 0.8, 0], ""),
        ([0.8, 0.5, 0], "was measured on a busy machine"),
        ([0], "is only an estimate"),
    ],
)
def test_the_time_of_a_model_is_trusted_if_most_predictions_had_their_cores(clocks, shares, doubt):
    timer = StepTimer()
    for waiting in shares:
        with timer.timing(1, (16,)):
            clocks.advance(0.01 / (1 - waiting), waiting)
    assert timer.result((16,)).doubt == doubt


def test_a_kernel_that_reports_no_waits_gives_no_factor(clocks):
    clocks.waited_s = float("nan")
    text = COST.with_paces([pace(clocks, [STEP_S] * 9)], 1).sentences()[-1]
    assert text.endswith("may have been measured on a busy machine.")
