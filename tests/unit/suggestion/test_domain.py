"""`init` reads periodic axes and conserved channels from the values, and unrolls short samples."""

import os

import numpy as np
import pytest
import yaml

from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.config.schema import ValidationConfig
from workflow.scoring.holdout import holds_out_trajectory

X = (np.arange(24) + 0.5) / 24
T = np.arange(12)[:, None]


def along(kind, seed):
    """Return waves (time, cells) with one kind of boundary."""
    rng = np.random.default_rng(seed)
    modes = {
        "periodic": lambda m, phase: np.sin(2 * np.pi * m * X - phase),
        "fixed": lambda m, phase: np.sin(np.pi * m * X) * np.cos(phase),
        "closed": lambda m, phase: np.cos(np.pi * m * X) * np.cos(phase),
        "open": lambda m, phase: np.sin(4.1 * m * X - phase),
    }
    return sum(modes[kind](m, 0.4 * m * T + rng.uniform(0, 7)) / m for m in (1, 2, 3))


def generate(tmp_path, values, axes="time,y,x"):
    np.save(tmp_path / "u.npy", values)
    os.utime(tmp_path / "u.npy", (0, 0))
    text = suggest_config(take_inventory(tmp_path / "u.npy", axes.split(",")))
    config = yaml.safe_load(text)
    return config, config["learners"]["model"], text


def plane(y, x):
    return 3 + along(y, 1)[:, :, None] + along(x, 2)[:, None]


@pytest.mark.parametrize(
    ("y", "x", "periodic", "conserved"),
    [
        ("periodic", "periodic", True, [0]),
        ("closed", "periodic", [False, True], [0]),
        ("periodic", "fixed", [True, False], None),
        ("closed", "closed", None, [0]),
        ("fixed", "open", None, None),
    ],
)
def test_each_kind_of_boundary_is_recognised(tmp_path, y, x, periodic, conserved):
    _, model, text = generate(tmp_path, plane(y, x))
    assert (model["network"].get("periodic"), model.get("conserved")) == (periodic, conserved)
    assert "cannot tell" not in text
    assert text.count("across the edge") == 2


def test_members_have_their_own_integrals_and_channels_their_own_laws(tmp_path):
    members = [[along("periodic", s) + s + rate * T for rate in (0.01, 0)] for s in range(4)]
    _, model, _ = generate(tmp_path, np.array(members), "trajectory,component,time,x")
    assert model["conserved"] == [1]


@pytest.mark.parametrize(
    "values",
    [
        np.exp(-(((X - 0.45 - 0.01 * T) / 0.07) ** 2)),
        np.random.default_rng(0).normal(size=(12, 24)),
        np.sin(np.linspace(0, 2 * np.pi, 6) - T),
    ],
    ids=["far from the edges", "noise", "few cells"],
)
def test_a_sample_without_evidence_declares_nothing(tmp_path, values):
    _, model, text = generate(tmp_path, values, "time,x")
    assert not {"periodic", "conserved"} & {*model, *model["network"]}
    assert "cannot tell whether axis x is periodic" in text


@pytest.mark.parametrize(("outputs", "unroll"), [(3, None), (5, 2), (6, 3), (7, 4), (12, 4)])
def test_a_short_sample_is_unrolled_and_keeps_a_validation_sample(tmp_path, outputs, unroll):
    config, _, text = generate(tmp_path, along("open", 0)[:outputs], "time,x")
    assert config["transforms"]["chain"][1].get("unroll") == unroll
    assert ("and 1 validation samples" if unroll else "NextStep has no unroll") in text


@pytest.mark.parametrize(("outputs", "keep"), [(12, None), (60, "RegimeBalanced")])
def test_short_members_get_a_uniform_reservoir(tmp_path, outputs, keep):
    member, time = np.ogrid[:3, :outputs]
    np.save(tmp_path / "u.npy", np.sin(2 * np.pi * X - (member + 0.1 * time)[..., None]))
    os.utime(tmp_path / "u.npy", (0, 0))
    source = take_inventory(tmp_path / "u.npy", axes=["trajectory", "time", "x"])
    assert yaml.safe_load(suggest_config(source))["replay"].get("keep") == keep


def test_unrolling_does_not_change_which_members_are_counted_as_held_out(tmp_path):
    members = np.array([along("periodic", seed) for seed in range(20)])
    config, _, text = generate(tmp_path, members, "trajectory,time,x")
    assert config["transforms"]["chain"][1]["unroll"] == 4
    held_out = sum(holds_out_trajectory(index, ValidationConfig().every) for index in range(20))
    training, validation = 8 * (20 - held_out), 8 * held_out  # 12 outputs have 8 windows of 5
    assert f"{training} become training samples and {validation} validation samples" in text
