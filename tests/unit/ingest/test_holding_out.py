"""A long stream holds out few outputs, and validation keeps one of each regime."""

import json

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.training.test_held_out import iterations, sample
from workflow.ingest.descriptors import Regime
from workflow.ingest.holding_out import HeldOutSelector, NewestOutputs, count_held_out
from workflow.training.validation.held_out import HeldOutWindows


def held_out(selector, numbers, regime=lambda number: None):
    chosen = []
    for number in numbers:
        selector.choose(number)
        if selector.confirm(number, regime(number)):
            chosen.append(number)
    return chosen


def validated(outputs, regime=lambda number: 0):
    windows = HeldOutWindows(windows=16, keep=16, normaliser=None)
    for number in held_out(HeldOutSelector(6, 16), range(outputs), regime):
        windows.add([sample(number)], Regime(regime(number), 0))
    return iterations(windows)


@given(outputs=st.integers(0, 900), every=st.integers(2, 9), windows=st.integers(2, 20))
def test_the_plan_counts_what_is_held_out(outputs, every, windows):
    chosen = held_out(HeldOutSelector(every, windows), range(outputs))
    assert len(chosen) == count_held_out(outputs, every, windows)


def test_each_doubling_of_a_stream_costs_half_of_the_windows():
    assert [count_held_out(96 * 2**n, 6, 16) for n in range(4)] == [16, 24, 32, 40]
    assert held_out(HeldOutSelector(6, 16), range(96)) == held_out(HeldOutSelector(6), range(96))


@pytest.mark.parametrize("outputs", [100, 300, 1000, 5000])
def test_the_windows_span_a_stream_of_any_length(outputs):
    kept = validated(outputs)
    assert (len(kept), kept[0]) == (16, 3)
    assert np.diff([*kept, outputs]).max() <= outputs / 6


def test_a_short_burst_late_in_a_long_stream_keeps_a_window():
    kept = validated(6000, lambda number: 5 if 3010 <= number < 3020 else 0)
    assert [number for number in kept if 3010 <= number < 3020] == [3015]


def test_more_regimes_than_windows_leave_room_for_the_common_one():
    kept = validated(6000, lambda number: min(number // 6, 60))
    assert 5 <= sum(number < 360 for number in kept) <= 10
    assert np.diff([*kept, 6000]).max() <= 1600


def test_a_window_of_a_new_regime_has_the_box_that_shows_it():
    windows = HeldOutWindows(windows=4, keep=8, normaliser=None)
    windows.add([sample(0, box) for box in range(64)], Regime(3, 41))
    boxes = [kept.box.index for kept in windows.samples()]
    assert len(boxes) == 2
    assert 41 in boxes


@pytest.mark.parametrize("stop", [40, 57, 58, 59, 61])
def test_a_resumed_selector_knows_its_regimes(stop):
    def regime(number):
        return number // 55

    whole = held_out(HeldOutSelector(3, 4), range(200), regime)
    first, resumed = HeldOutSelector(3, 4), HeldOutSelector(3, 4)
    before = held_out(first, range(stop + 2), regime)
    resumed.load_state(first.state(ahead=2))
    after = held_out(resumed, range(stop, 200), regime)
    assert sorted({*before, *after}) == whole


@pytest.mark.parametrize("restart", range(0, 40, 3))
@pytest.mark.parametrize("first_number", [0, 7, 40])
def test_a_restart_holds_out_the_same_times_under_any_numbers(restart, first_number):
    selector, resumed = HeldOutSelector(6), HeldOutSelector(6)
    before = {n for n in range(40) if selector.choose(n, time_s=0.1 * n)}
    resumed.load_state(json.loads(json.dumps(selector.state(ahead=0))))
    resumed.known = selector.known
    outputs = enumerate(range(restart, 70), first_number)
    after = {n for number, n in outputs if resumed.choose(number, time_s=np.float32(0.1) * n)}
    assert {n for n in after if n < 40} == {n for n in before if n >= restart}
    assert max(after) > 60


@pytest.mark.parametrize("time_of", [lambda n: 0.0, lambda n: -n, lambda n: float("nan")])
def test_times_that_do_not_advance_leave_the_choice_to_the_numbers(time_of):
    selector = HeldOutSelector(6)
    assert [n for n in range(18) if selector.choose(n, time_s=time_of(n))] == [3, 9, 15]


@pytest.mark.parametrize(("outputs", "waiting"), [(14, 0), (16, 2), (21, 3), (27, 4), (500, 4)])
def test_the_newest_outputs_wait_in_order(outputs, waiting):
    newest, released = NewestOutputs(4, filling=3), []
    for n in range(outputs):
        released += newest.exchange(n, newest.count_at(n), has_samples=n >= 3)
    assert len(newest) == waiting
    assert released + newest.take_all() == [*range(outputs)]
