"""Validation and test samples that were trained on are noticed by their values."""

import numpy as np
import pytest
from torch import nn

import billow
from tests.integration.contract.kit import config, run, save, waves, write
from tests.integration.scores.kit import evaluated, pair_config, pairs
from workflow.scoring import fingerprints
from workflow.scoring.fingerprints import TrainedFrames, fingerprint

WARNING = "samples are identical to training data"


def ignores_its_seed(seed):
    yield from waves(0)


def ensemble(members, use=waves):
    return {
        "producer": {"use": f"{use.__module__}:{use.__name__}"},
        "ensemble": {"members": members},
    }


@pytest.mark.medium
@pytest.mark.parametrize(("seed", "repeated"), [(0, 10), (7, 0)])
def test_a_validation_config_with_the_same_seed_is_noticed(seed, repeated, caplog):
    data = save("unseen.yaml", {"seed": seed, "source": ensemble(2)})
    summary = run(config(ensemble(3)), "seed=0", f"validation.data={data}")
    assert summary["validation"] == {
        "samples": 10,
        "in_training_data": repeated,
        "between_training_outputs": False,
        "units_moved": False,
    }
    assert (f"10 of 10 validation {WARNING}" in caplog.text) == bool(repeated)


def test_equal_members_are_noticed(caplog):
    summary = run(config(ensemble(4, ignores_its_seed)))
    assert summary["validation"]["in_training_data"] == summary["validation"]["samples"] == 5
    assert WARNING in caplog.text


@pytest.mark.medium
def test_evaluate_counts_the_test_samples_that_were_trained_on_before_a_resume(caplog):
    outputs = list(pairs(0, 18))
    run(pair_config(outputs), "limits.max_steps=5")
    summary = billow.resume("run", "limits.max_steps=null", inline=True).summary
    assert summary["validation"]["between_training_outputs"]
    assert WARNING not in caplog.text
    held_out = outputs[3]
    mixed = write("mixed.bp5", [*pairs(1, 3), outputs[1], held_out, outputs[16]])
    assert evaluated("run", "--on", mixed)["in_training_data"] == 2
    assert f"2 of 6 test {WARNING}" in caplog.text


def test_static_and_uniform_arrays_do_not_make_frames_equal():
    depth, still = np.arange(9.0), np.zeros(9)
    assert fingerprint({"depth": depth, "u": still}, ["depth"]) == fingerprints.UNKNOWN
    moved = [fingerprint({"u": np.roll(depth, shift), "v": still}) for shift in (0, 1, 9)]
    assert moved[0] == moved[2] != moved[1]
    strided = np.arange(20_000.0).reshape(100, 200).T
    assert fingerprint({"u": strided}) == fingerprint({"u": strided.copy()})


def test_a_long_run_keeps_the_same_share_of_its_samples_in_any_order(monkeypatch):
    monkeypatch.setattr(fingerprints, "CAPACITY", 100)
    known = np.random.default_rng(0).integers(1, 2**64, 1000, np.uint64).tolist()
    forwards, backwards = TrainedFrames(), TrainedFrames()
    for first, last in zip(known, known[::-1], strict=True):
        forwards.add([first, fingerprints.UNKNOWN])
        backwards.add([last])
    assert forwards.state().tolist() == backwards.state().tolist() == sorted(known)[:100]
    assert forwards.count([*known, fingerprints.UNKNOWN, min(known) + 1]) == 100


@pytest.mark.parametrize("background", [np.zeros, np.arange])
def test_every_value_counts(background):
    frames = [{"u": background(10**5) + (np.arange(10**5) == cell)} for cell in range(1, 9)]
    frames += [frames[0] | {"v": np.full(4, level)} for level in (1.0, 2.0)]
    assert len({*map(fingerprint, frames)} - {fingerprints.UNKNOWN}) == len(frames)


def same_start(seed, rate):
    for step in range(5):
        yield {"u": np.exp(-rate * step * np.arange(8)) + np.arange(8)}


def test_equal_fields_with_other_parameters_are_other_samples():
    source = ensemble(6, same_start)
    source["ensemble"] = {"design": "grid", "parameters": {"rate": [0.1, 0.2, 0.3, 0.4, 0.5, 0.6]}}
    settings = config(source)
    settings["transforms"]["chain"] = [
        {"use": "transforms.fields:Channels", "records": ["u"], "name": "target"},
        {"use": "transforms.fields:Parameters", "name": "input", "time": True},
    ]
    settings["learners"]["model"]["network"] = nn.Sequential(
        nn.Linear(2, 8), nn.Unflatten(1, (1, 8))
    )
    found = run(settings)["validation"]
    assert found["samples"] > found["in_training_data"] == 0
