"""Bad data, a lost learner and an attacker do no harm, or the run says that it was unprotected."""

from itertools import combinations

import numpy as np
import pytest

import billow
from learners import reducers
from learners.reducers.tolerance import rule_for_remaining, with_tolerance
from tests.support.plugins.bad_samples import config
from tests.support.robust import events
from workflow.averaging.traits import tolerated_faults
from workflow.commands.cli.app import main

TROUBLES = {
    "outlier": "source.producer.outlier=300",
    "NaN": "source.producer.marked=true",
    "lost": "faults=[{actor: learner-1, at_step: 30}]",
    "attacker": "learners.attacks={3: {use: 'learners.attacks:SignFlip', scale: 50}}",
}
CELLS = [
    pytest.param(cell, marks=pytest.mark.slow if "lost" in cell else pytest.mark.medium)
    for count in (1, 2)
    for cell in combinations(TROUBLES, count)
]


@pytest.fixture(scope="module")
def clean_loss(tmp_path_factory):
    summary = billow.run(config(), inline=True, out=tmp_path_factory.mktemp("run") / "r").summary
    assert (summary["steps_unprotected"], summary["suspects"]) == (0, {})
    assert summary["loss_last"] < 0.004  # the noise of the targets gives 0.0025
    return summary["loss_last"]


@pytest.mark.parametrize("momentum", [0, pytest.param(0.8, marks=pytest.mark.release)])
@pytest.mark.parametrize("cell", CELLS, ids=" and ".join)
def test_the_recommended_setting(tmp_path, request, clean_loss, cell, momentum):
    if "lost" in cell:
        request.getfixturevalue("ray_session")
    overrides = [f"reducer.momentum={momentum}", *map(TROUBLES.get, cell)]
    summary = billow.run(
        config(), *overrides, inline="lost" not in cell, out=tmp_path / "r"
    ).summary
    assert summary["restarts"] == ("lost" in cell)
    assert [*summary["suspects"]] == ["learner-3"] * ("attacker" in cell)
    if cell == ("outlier", "attacker"):  # two wrong gradients in some steps, and f is 1
        assert summary["steps_unprotected"]
        assert any("far larger" in line for line in summary["warnings"])
    else:
        assert summary["loss_last"] < 2 * clean_loss
        assert not summary["steps_unprotected"]


@pytest.mark.medium
def test_an_outlier_does_not_stay_in_a_momentum(tmp_path, clean_loss):
    run = billow.run(config(outlier=300), "reducer.momentum=0.8", inline=True, out=tmp_path / "r")
    assert run.summary["loss_last"] < 1.2 * clean_loss
    assert (run.summary["suspects"], run.summary["steps_unprotected"]) == ({}, 0)


@pytest.mark.medium
def test_nobody_is_named_if_the_data_gives_a_finite_loss_and_no_gradient(tmp_path):
    settings = config("nan_gradient", marked=True)
    run = billow.run(settings, "limits.max_steps=40", inline=True, out=tmp_path / "r")
    assert any(len(event["used"]) == 4 for event in events(run, "reduce/update"))
    assert not run.summary["suspects"]


@pytest.mark.medium
@pytest.mark.parametrize("rule", ["mixed_trimmed_mean", "median"])
def test_steps_with_too_few_gradients_are_counted_across_a_resume(tmp_path, capsys, rule):
    three = "learners.count=3", f"reducer.rule={rule}", "limits.max_steps=20"
    first = billow.run(config(marked=True), *three, inline=True, out=tmp_path / "r")
    assert any("only 2 gradients were usable" in line for line in first.summary["warnings"])
    assert main(["run", "--resume", str(first.folder), "limits.max_steps=40", "--inline"]) == 0
    steps = [event["step"] for event in events(first, "reduce/update") if len(event["used"]) == 2]
    assert min(steps) < 20 <= max(steps)
    assert f"{len(steps)} unprotected steps" in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize(
    ("name", "declared", "remaining", "gone", "kept"),
    [
        ("mixed_trimmed_mean", 1, 4, 1, 1),
        ("mixed_trimmed_mean", 1, 3, 2, 1),
        ("mixed_trimmed_mean", 1, 2, 1, 0),
        ("mixed_trimmed_mean", 2, 4, 3, 1),
        ("median", 2, 5, 4, 2),
        ("median", 2, 3, 2, 1),
        ("trimmed_mean", 3, 7, 9, 3),
        ("krum", 2, 4, 1, 1),
        ("bulyan", 2, 10, 1, 1),
        ("bulyan", 1, 7, 2, 1),
    ],
)
def test_f_is_lowered_only_as_far_as_the_rule_needs(name, declared, remaining, gone, kept):
    rule = with_tolerance(getattr(reducers, name), declared)
    lowered = rule_for_remaining(rule, remaining=remaining, gone=gone)
    assert tolerated_faults(lowered) == kept
    gradients = np.ones((remaining, 3), np.float32)
    gradients[:kept] = 1e6
    np.testing.assert_allclose(lowered(gradients), 1, rtol=1e-5)
