"""The plan of a run agrees with what the run then does."""

import h5py
import numpy as np
import pytest

import billow
from tests.support.sources.studies import NEXT, SINGLE, SPEED, states, study

pytestmark = pytest.mark.medium


def schedule(name, arguments=""):
    return f'{{use: "torch.optim.lr_scheduler:{name}", {arguments}}}'


@pytest.mark.parametrize(
    "overrides",
    [
        (),
        ("source.ensemble.members=3", "limits.steps_after_end=5", "replay.batches_per_sample=2"),
        ("transforms.chain.0.unroll=2", "transforms.chain.0.stride=2"),
        SINGLE,
        (*SINGLE, "transforms.chain.0.unroll=2", "validation.every=7"),
        (
            *SINGLE,
            "validation.data.source.producer="
            "{use: 'tests.support.sources.studies:simulate', seed: 1}",
        ),
    ],
    ids=["ensemble", "few members", "strided", "single", "unrolled", "fixed set"],
)
def test_the_expected_samples_and_steps_are_those_of_the_run(tmp_path, overrides):
    summary = billow.run(study(), *overrides, out=tmp_path, inline=True).summary
    expected = {"samples": summary["samples"], "steps": summary["training_steps"]}
    assert billow.check(study(), *overrides) == expected
    assert not summary["warnings"]


def test_the_trajectories_of_a_file_are_counted(tmp_path):
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file["u"] = np.stack([states(seed)[:, 0] for seed in range(7)])
    layout = {"fields": {"u": {"array": "u", "axes": ["trajectory", "time", "x"]}}}
    config = study([NEXT], 1) | {"source": {"contact": tmp_path / "all.h5", "layout": layout}}
    run = billow.run(config, out=tmp_path / "run", inline=True)
    assert billow.check(config)["samples"] == run.summary["samples"]


def test_members_of_different_lengths_have_no_estimate(capsys):
    members = "source.ensemble={parameters: {outputs: [5, 9]}}"
    assert billow.check(study(), members)["steps"] is None
    assert "differ in length" in capsys.readouterr().out
    with pytest.raises(billow.ConfigError, match="needs the number of steps"):
        billow.check(study(), members, f"learners.schedule={schedule('CosineAnnealingLR')}")


@pytest.mark.parametrize(
    ("override", "warning"),
    [
        ("source.ensemble.parameters.speed=[0, 1]", "only the two values 0 and 1"),
        ("source.ensemble.parameters.speed={min: 0, max: 1, count: 2}", ""),
        (f"source.ensemble.parameters.speed={[*range(9)]}", "cannot use all"),
        ("source.ensemble.parameters.gain={min: 1, max: 2}", "differ in gain,"),
        ("source.ensemble.parameters.gain=[2]", ""),
    ],
)
def test_a_design_that_was_hardly_meant_is_reported(caplog, override, warning):
    billow.check(study(), override)
    assert warning in caplog.text
    assert bool(warning) == bool(caplog.text)


def test_a_vector_of_parameters_must_be_among_the_inputs(caplog):
    billow.check(study([NEXT, SPEED | {"append_to": None, "name": "p"}], 1))
    assert "differ in speed," in caplog.text


@pytest.mark.parametrize(
    ("name", "arguments", "warning"),
    [
        ("OneCycleLR", "max_lr: 0.1, epochs: 2, steps_per_epoch: 3", "ends after 6 steps"),
        ("CosineAnnealingLR", "T_max: 500", "has 500 steps"),
        ("ExponentialLR", "gamma: 0.5", "almost 0 after 11 steps"),
        ("PolynomialLR", "", "almost 0 after 5 steps"),
        ("CosineAnnealingWarmRestarts", "T_0: 5", ""),
        ("LinearLR", "", ""),
    ],
)
def test_check_and_run_report_a_schedule_that_does_not_fit(
    tmp_path, caplog, name, arguments, warning
):
    override = f"learners.schedule={schedule(name, arguments)}"
    billow.check(study(), override)
    assert [warning in text for text in caplog.messages] == [True] * bool(warning)
    run = billow.run(study(), override, out=tmp_path, inline=True)
    assert [warning in text for text in run.summary["warnings"]] == [True] * bool(warning)


def test_a_schedule_takes_the_rest_of_the_run_and_keeps_that_length(tmp_path):
    parts = f"{schedule('LinearLR')}, {schedule('CosineAnnealingLR', 'T_max: auto')}"
    both = schedule("SequentialLR", f"milestones: [5], schedulers: [{parts}]")
    run = billow.run(study(), f"learners.schedule={both}", out=tmp_path, inline=True)
    rest = run.summary["training_steps"] - 5
    cosine = 0.025 * (1 + np.cos(np.pi * np.arange(rest) / rest))
    assert run.learner.lr.value[5:] == pytest.approx(cosine)
    longer = billow.resume(run, "limits.steps_after_end=20", inline=True)
    assert f"ends after {rest + 5} steps" in longer.summary["warnings"][0]
