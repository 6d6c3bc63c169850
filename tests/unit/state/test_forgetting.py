"""The forgetting matrix and its two numbers, against hand-made ones; and in a whole run."""

from __future__ import annotations

import json

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from workflow.errors import CheckpointError
from workflow.monitor.terminal import LiveView
from workflow.state.forgetting import ForgettingMatrix
from workflow.state.journal import read_journal


def filled(*measurements):
    matrix = ForgettingMatrix()
    for step, losses in enumerate(measurements):
        matrix.add(10 * step, losses)
    return matrix


def test_a_row_is_the_last_measurement_before_the_next_window_came():
    matrix = filled({"a": 9.0}, {"a": 3.0}, {"a": 4.0, "b": 8.0}, {"a": 5.0, "b": 2.0, "c": 7.0})
    assert matrix.windows == ("a", "b", "c")
    found = matrix.as_dict()
    assert found["steps"] == [10, 20, 30]
    assert found["losses"] == [[3.0, None, None], [4.0, 8.0, None], [5.0, 2.0, 7.0]]


def test_backward_transfer_and_forgetting_are_those_of_the_definitions():
    matrix = filled({"a": 3.0}, {"a": 1.0, "b": 8.0}, {"a": 5.0, "b": 2.0, "c": 7.0})
    assert matrix.backward_transfer() == ((3.0 - 5.0) + (8.0 - 2.0)) / 2
    assert matrix.forgetting() == ((5.0 - 1.0) + (2.0 - 8.0)) / 2


def test_there_is_nothing_to_forget_with_one_window():
    assert filled({"a": 3.0}, {"a": 4.0}).backward_transfer() is None
    assert ForgettingMatrix().as_dict()["forgetting"] is None


def test_a_window_that_was_never_the_newest_counts_from_its_first_measurement():
    matrix = filled({"a": 3.0}, {"a": 2.0, "b": 6.0, "c": 7.0}, {"a": 2.0, "b": 5.0, "c": 4.0})
    assert matrix.learnt("b") == 5.0  # both came between two measurements
    assert len(matrix.rows) == 2


def test_of_a_window_that_is_given_up_the_column_goes_and_its_time_is_that_of_the_one_before():
    matrix = filled(
        {"a": 3.0},
        {"a": 1.0, "b": 8.0},
        {"a": 5.0, "b": 2.0, "c": 7.0},
        {"a": 6.0, "c": 4.0, "e": 1.0},
    )
    found = matrix.as_dict()
    assert found["windows"] == ["a", "c", "e"]
    assert found["steps"] == [10, 20, 30]  # the first is the one of b's time
    assert found["losses"] == [[1.0, None, None], [5.0, 7.0, None], [6.0, 4.0, 1.0]]


@given(st.lists(st.dictionaries(st.sampled_from("abcdefg"), st.floats()), max_size=12))
def test_whatever_a_journal_says_was_measured_the_matrix_is_bounded_and_has_its_numbers(told):
    found = filled(*told).as_dict()
    assert len(found["steps"]) <= len(found["windows"]) <= 7
    if len(found["windows"]) > 1:
        assert None not in found["losses"][-1]
        assert isinstance(found["backward_transfer"], float)
        assert isinstance(found["forgetting"], float)


def test_the_matrix_goes_on_from_its_state():
    one, other = filled({"a": 0.1}, {"a": float("nan"), "b": 1 / 3}), ForgettingMatrix()
    other.load_state(one.state())
    for matrix in (one, other):
        matrix.add(50, {"a": 0.2, "b": 0.3, "c": 0.4})
    assert repr(other.as_dict()) == repr(one.as_dict())
    with pytest.raises(CheckpointError):
        other.load_state({"matrix": one.state()["matrix"][:-4]})


@pytest.mark.medium
def test_a_run_tells_what_it_forgets_while_it_goes_on_and_at_its_end(run_small):
    finished = run_small("validation.windows=3", "validation.evaluate_every=4", inline=True)
    found = finished.summary["forgetting"]
    assert found["windows"] == ["khi/14", "khi/34", "khi/54"], "every second of six"
    rows = np.array(found["losses"], dtype=float)
    assert np.isfinite(rows[np.tril_indices(3)]).all()
    assert np.isnan(rows[np.triu_indices(3, 1)]).all()
    assert found["steps"][-1] == finished.summary["training_steps"]
    assert 0 < found["busy_fraction"] < 1

    told = finished.events("forgetting/loss")
    assert len(told) == finished.summary["training_steps"] // 4 + 1
    assert told[0]["terms"].keys() == {"khi/14"}
    assert finished.events("forgetting/backward_transfer")[-1]["value"] == pytest.approx(
        found["backward_transfer"]
    )
    again = ForgettingMatrix()  # a killed run has no summary: its journal gives the same
    for event in told:
        again.add(event["step"], event["terms"])
    known = {name: value for name, value in found.items() if name != "busy_fraction"}
    assert json.dumps(again.as_dict()) == json.dumps(known)

    view = LiveView(finished.folder)
    view.take(read_journal(finished.folder))
    words = "\n".join(view.lines())
    assert f"forgetting: backward transfer {found['backward_transfer']:+.3g} over 2" in words


@pytest.mark.medium
def test_exams_change_nothing_in_training(run_small):
    often = run_small("validation.evaluate_every=1", inline=True, name="often")
    never = run_small("validation.evaluate_every=100000", inline=True, name="never")
    assert often.summary["weights_digest"] == never.summary["weights_digest"]
