"""`init` finds scalings, bounds and sums where the data has them, and nowhere else."""

from itertools import pairwise

import numpy as np
import pytest

from workflow.commands.suggestion.channel_settings import Step, channel_settings
from workflow.commands.suggestion.generator_traits import is_read_later, is_state_vector, sets_start
from workflow.commands.suggestion.linear_sums import kept_sums
from workflow.commands.suggestion.network_size import affordable_width
from workflow.commands.suggestion.reach import Travel

T, X = np.ogrid[:30, :64]
WAVE = np.sin(2 * np.pi * (X - 1.3 * T) / 64)
NOISE = np.random.default_rng(0).normal(size=(30, 64))


def setting_of(field):
    steps = [Step(a[None], b[None]) for a, b in pairwise(field)]
    (setting,) = channel_settings(steps, ["u"]).channels
    return setting


@pytest.mark.parametrize(
    "field",
    [
        WAVE,
        2 + WAVE,
        np.exp(-(((X - 10 - T) / 3.0) ** 2)),  # a pulse
        WAVE * np.exp(-0.7 * T),  # a wave that dies away
        WAVE * np.minimum(1, 1e-3 * np.exp(0.4 * T)),  # an instability
        np.where(T < 10, 1e-17 * NOISE, WAVE),  # rounding errors, until a signal arrives
        np.where(X < 32 - T, 1.0, 0.3 + 0.01 * (2 + WAVE)),  # a rarefaction eats into a plateau
    ],
)
def test_an_ordinary_field_is_left_alone(field):
    assert setting_of(field)[:2] == (None, None)


@pytest.mark.parametrize(
    ("field", "bound"),
    [
        ((2 + WAVE) * np.minimum(1, 1e-10 * 7.0**T), (0, None)),
        ((2 + WAVE) * (T > 0) * np.minimum(1, 1e-10 * 7.0**T), (0, None)),
        (WAVE * np.minimum(1, 1e-10 * 7.0**T), None),
        ((2 + WAVE) * 0.3**T, (0, None)),
        (np.exp(2.5 * NOISE), (0, None)),
    ],
)
def test_orders_of_magnitude_are_compressed(field, bound):
    setting = setting_of(field)
    assert 0 < setting.scaling["power"] < 0.4
    assert setting.bound == bound
    assert "orders of magnitude" in setting.why_scaled


@pytest.mark.parametrize(
    ("profile", "is_compressed"),
    [
        (np.exp(-np.arange(20) / 2), True),
        (np.exp(np.arange(20) / 2), True),
        (np.exp(-np.arange(20) / 10), False),
        (np.exp(-((np.arange(20) - 9) ** 2) / 8), False),  # a pulse
        (np.minimum(1, np.exp(10 - np.arange(20.0))), False),  # a front
    ],
)
def test_stratified_levels_are_compressed(profile, is_compressed):
    fields = WAVE[:, None] * profile[:, None]
    steps = [Step(a.reshape(1, -1), b.reshape(1, -1)) for a, b in pairwise(fields)]
    assert channel_settings(steps, ["u"], levels=profile[None]).is_compressed == is_compressed


@pytest.mark.parametrize(
    ("grid", "channels", "width"),
    [((64,), 4, 16), ((16,), 53, 64), ((48, 48), 20, 32), ((15, 42, 30), 19, 16)],
)
def test_the_width_follows_the_channels_as_far_as_the_grid_allows(grid, channels, width):
    assert affordable_width(Travel(grid, 1.0), channels, is_compressed=False) == width


def test_values_at_which_cells_come_to_rest_are_bounds():
    humidity = np.clip(0.5 + WAVE, 0, 0.95).astype(np.float32).astype(float)
    setting = setting_of(humidity)
    assert (setting.scaling, setting.bound) == ({"low": 0, "high": 0.95}, (0, 0.95))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("seed", range(4))
def test_the_elements_of_random_reactions_are_found(seed, dtype):
    rng = np.random.default_rng(seed)
    elements = rng.integers(0, 4, (2, 8)) + np.eye(2, 8)
    reactions = np.linalg.svd(elements)[2][2:]
    before = rng.uniform(0.5, 1, (11, 400))
    after = before.copy()
    after[:8] += 0.05 * reactions.T @ rng.normal(size=(6, 400))
    before[8] *= 1e-12  # an unrelated trace
    after[8] = 3 * before[8] * rng.random(400)
    after[9] += rng.normal(size=400)  # and channel 10 never changes
    sums = kept_sums(*(values.astype(dtype).astype(float) for values in (before, after)))
    assert sums.shape == (2, 11)
    assert not sums[:, 8:].any()
    np.testing.assert_allclose(sums[:, :8] @ reactions.T, 0, atol=1e-5)


def test_smooth_functions_of_one_variable_have_no_sum():
    """Their combinations get ever smaller, but none stands out."""
    x = np.random.default_rng(0).random(2000)
    before = np.zeros((20, 2000))
    assert not len(kept_sums(before, np.exp(np.outer(np.linspace(-3, 3, 20), x))))


def test_a_vector_of_species_is_told_from_a_field():
    assert is_state_vector(np.array([0.02, 1e-3, 0.02, 0.2, 1e-2, 0.1, 1e-4, 1e-6, 0, 0.7]))
    assert is_state_vector(np.array([18.0, 25, 45]))
    assert not is_state_vector(np.exp(-((np.arange(16) - 8.0) ** 2)))
    assert not is_state_vector(abs(NOISE).max(axis=0))


def test_only_an_argument_that_sets_the_start_directly_is_initial():
    def simulate(level, rate):
        u = level + WAVE[0]
        for _ in range(3):
            yield {"u": rate * u}

    assert (is_read_later(simulate, "level"), is_read_later(simulate, "rate")) == (False, True)
    first = {"u": 1 + WAVE[0]}
    assert sets_start(first, {"u": 1.2 + WAVE[0]}, 1.2, is_table=False)
    assert sets_start(first, {"u": 1.2 * first["u"]}, 1.2, is_table=False)
    assert not sets_start(first, first, 1.2, is_table=False)
    assert not sets_start(first, {"u": 1 + 0.9 * WAVE[1]}, 1.2, is_table=False)  # after a spin-up
