"""The test of a model's lead is Student's, and rarely passes by chance."""

import numpy as np
import pytest
from scipy import stats

from workflow.scoring.doubts import Doubt, doubt_of_errors
from workflow.scoring.outcome import NEGLIGIBLE_VRMSE


@pytest.mark.parametrize("samples", [2, 4, 30])
def test_it_agrees_with_scipy(samples):
    rng, found = np.random.default_rng(samples), set()
    for factor in np.geomspace(0.001, 2, 200):
        baseline = rng.uniform(0.5, 2, (samples, 1))
        model = factor * rng.uniform(0.5, 2, (samples, 1))
        leads = (baseline - model) / (baseline + model)
        is_chance = stats.ttest_1samp(leads[:, 0], 0, alternative="greater").pvalue > 0.01
        found.add(doubt := doubt_of_errors(model, baseline))
        assert (doubt is Doubt.CHANCE) == is_chance
    assert found == {Doubt.NONE, Doubt.CHANCE}


def test_one_sample_and_samples_without_a_score_prove_nothing():
    model, baseline = np.array([[[0.01], [np.nan]], [[1.0], [np.nan]]])
    assert doubt_of_errors(model, baseline) is Doubt.CHANCE


def test_samples_in_which_nothing_happens_do_not_refute_a_win():
    """Before an ignition and after it, persistence is exact."""
    baseline = np.array([1e-9] * 12 + [0.3] * 12)[:, None]
    assert doubt_of_errors(np.full((24, 1), 1e-4), baseline, NEGLIGIBLE_VRMSE) is Doubt.NONE
    assert doubt_of_errors(np.full((24, 1), 2e-2), baseline, NEGLIGIBLE_VRMSE) is Doubt.CHANCE


def test_a_steady_lead_in_very_short_steps_is_a_win():
    baseline = np.linspace(1e-5, 2e-5, 8)[:, None]
    assert doubt_of_errors(baseline / 2, baseline, NEGLIGIBLE_VRMSE) is Doubt.NONE
    assert doubt_of_errors(baseline[::-1], baseline, NEGLIGIBLE_VRMSE) is Doubt.CHANCE
