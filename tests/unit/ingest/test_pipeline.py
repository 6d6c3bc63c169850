"""The comparison of spectra, the state of each member, and the choice of held-out members."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from transforms.history import History
from transforms.spectrum import LogSpectrum
from workflow.data.contract import DataContract
from workflow.data.types import Box, Frame, Member, Unit
from workflow.errors import CheckpointError, ConfigError
from workflow.ingest.intervals import OutputIntervals
from workflow.ingest.local.pipeline import Pipeline
from workflow.scoring.holdout import holds_out_trajectory

RIGHT, LEFT, UP = (1.0, 0.0, 0.0), (-1.0, 0.0, 0.0), (0.0, 1.0, 0.0)
CHAIN = [LogSpectrum(frequencies=3, floor=1e-30)]


def radiation(directions=(RIGHT, LEFT), omega=(1.0, 2.0, 4.0), interval=(20, 2.0), si=1.0):
    """The intensity toward n is e^(n_x)."""
    vectors = np.array(directions)
    arrays = {
        "Amplitude_distributed/x": np.exp(vectors[:, :1] / 2) * np.ones(3, complex),
        "DetectorFrequency/omega": np.reshape(omega, (1, 3, 1)),
        **{f"DetectorDirection/{a}": vectors[:, i, None, None] for i, a in enumerate("xyz")},
    }
    units = {"Amplitude_distributed/x": Unit(si=si)}
    box = Box(index=0, offset=(0,), extent=(1,))
    return Frame(
        stream="",
        iteration=0,
        time_s=0,
        dt_s=1,
        box=box,
        arrays=arrays,
        units=units,
        interval=interval,
    )


@pytest.fixture
def trained():
    first = Pipeline(CHAIN, seed=0)
    first.sample(radiation())
    stored = DataContract.from_stored(first.contract.to_stored())
    assert stored == first.contract
    return Pipeline(CHAIN, seed=0, contract=stored)


@pytest.mark.parametrize("directions", [(RIGHT,), (LEFT, RIGHT), (UP, LEFT, RIGHT)])
def test_the_models_detector_is_found_at_any_index(trained, directions, caplog):
    np.testing.assert_allclose(trained.sample(radiation(directions)).arrays["spectrum"], 1)
    assert not caplog.text


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"directions": [LEFT]}, r"direction \(-1, 0, 0\), but the model uses \(1, 0, 0\)"),
        ({"omega": (1.0, 3.0, 9.0)}, "3 from 1 to 9 rad/s, but the model uses 3 from 1 to 4"),
        ({"interval": (30, 3.0)}, "exposure of a spectrum is 3 s .* the model uses 2 s"),
    ],
)
def test_other_spectra_are_refused(trained, other, words):
    with pytest.raises(ConfigError, match=words):
        trained.sample(radiation(**other))


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"omega": (2.0, 4.0, 8.0)}, "plasma frequency"),
        ({"interval": (40, 4.0)}, "outputs were left out"),
    ],
)
def test_spectra_that_may_be_meant_cause_one_warning(trained, other, words, caplog):
    for directions in ([RIGHT], [RIGHT, UP]):
        assert trained.sample(radiation(directions, **other)).arrays
    assert caplog.text.count(words) == 1


def test_spectra_are_converted_to_the_unit_of_the_model(trained, caplog):
    stored, converted = (trained.sample(radiation(si=si)).arrays["spectrum"] for si in (1.0, 4.0))
    np.testing.assert_allclose(converted - stored, np.log(4), rtol=1e-6)
    assert not caplog.text


def test_a_run_without_a_unit_refuses_spectra_with_another():
    pipeline = Pipeline(CHAIN, seed=1)
    pipeline.sample(radiation(si=1.0))
    assert "unitSI 4, but the model uses 1. Set" in pipeline.sample(radiation(si=4.0)).reason


def test_the_exposure_is_the_interval_of_the_outputs_that_have_spectra():
    intervals, found = OutputIntervals(CHAIN), []
    for step in range(0, 60, 10):
        records = ("E",) if step % 20 else ("E", "Amplitude_distributed")
        intervals.note(SimpleNamespace(iteration=step, time_s=step / 10, offers=records.__iter__))
        found.append(intervals.stamp([radiation(interval=None)])[0].interval)
    assert found == [None, None, None, None, (20, 2.0), None]


def test_a_history_has_only_its_own_members_outputs():
    pipeline = Pipeline([History(of="v", length=1, steps=3)], seed=0)
    for number in range(12):
        step, index = divmod(number, 3)
        member = Member(index=index, step=step, iteration=50 * step, running=(0, 1, 2))
        arrays = {"v": np.array([100.0 * index + step])}
        frame = replace(radiation(), iteration=number, member=member, arrays=arrays)
        expected = 100 * index + np.arange(step - 2, step + 1).clip(0)
        np.testing.assert_array_equal(pipeline.sample(frame).arrays["history"][:, 0], expected)


@pytest.mark.parametrize("every", [2, 3, 6, 10])
def test_a_sweep_is_trained_on_every_value_of_its_inner_parameter(every):
    held_out = np.reshape([holds_out_trajectory(i, every) for i in range(6 * every)], (6, every))
    assert (held_out.sum(axis=1) == 1).all()
    assert not held_out.all(axis=0).any()
    assert held_out[0, 1]


@pytest.mark.parametrize("stored", [{"version": 2}, {"version": 1}, []])
def test_a_later_or_damaged_contract_is_refused(stored):
    with pytest.raises(CheckpointError, match="description of the model's data"):
        DataContract.from_stored({"contract": stored})
