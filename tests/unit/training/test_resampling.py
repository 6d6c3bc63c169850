"""A field that a coarse grid resolves loses nothing on its way to a finer one."""

import numpy as np
import pytest
from scipy.ndimage import gaussian_filter

from workflow.scoring.resampling import ChannelResampler

PLACES = {
    "centres": lambda n: (np.arange(n) + 0.5) / n,
    "lower faces": lambda n: np.arange(n) / n,
    "upper faces": lambda n: np.arange(1, n + 1) / n,
    "all faces": lambda n: np.linspace(0, 1, n + 1),
    "a ghost": lambda n: (np.arange(-1, n + 1) + 0.5) / n,
    "three ghosts and faces": lambda n: np.arange(-3, n + 4) / n,
}


def resampler(coarse, fine):
    return ChannelResampler(coarse.shape, fine.shape, [None] * fine.ndim)


def resampled(coarse, fine):
    return resampler(coarse, fine)(coarse, fine)


def wave(x):
    return np.sin(6 * np.pi * x + 1)


def cubic(x):
    return x**3 - x


@pytest.mark.parametrize("sizes", [(8, 16), (9, 20), (7, 7)])
@pytest.mark.parametrize("field", [wave, cubic])
@pytest.mark.parametrize("place", PLACES)
def test_a_resolved_field_loses_nothing_wherever_its_values_lie(place, field, sizes):
    coarse, fine = (field(PLACES[place](n)) for n in sizes)
    np.testing.assert_allclose(resampled(coarse, fine), fine, atol=1e-12)


@pytest.mark.medium
def test_each_of_three_axes_has_its_own_placement():
    def field(n):
        z, y, x = np.ix_(*(PLACES[name](n) for name in ("a ghost", "all faces", "upper faces")))
        return wave(x + z) * (1 + y**3) + cubic(y)

    np.testing.assert_allclose(resampled(field(10), field(20)), field(20), atol=1e-12)


@pytest.mark.parametrize(("field", "tolerance"), [(wave, 1e-12), (cubic, 1e-6)])
def test_means_over_cells_are_not_taken_for_point_values(field, tolerance):
    values = field(PLACES["centres"](960))
    coarse, fine = (values.reshape(n, -1).mean(axis=1) for n in (12, 24))
    np.testing.assert_allclose(resampled(coarse, fine), fine, atol=tolerance)


def test_ghost_cells_may_hold_boundary_values():
    coarse, fine = (np.pad(cubic(PLACES["centres"](n)), 1, constant_values=3) for n in (8, 16))
    np.testing.assert_allclose(resampled(coarse, fine), fine, atol=1e-12)


def test_an_axis_is_placed_once_the_field_varies_along_it():
    def field(n, size):
        y, x = np.ix_(PLACES["centres"](n), PLACES["lower faces"](n))
        return cubic(y) + size * wave(x)

    interpolate = resampler(field(8, 0), field(16, 0))
    for size in (0, 1e-9, 0.1):
        found = interpolate(field(8, size), field(16, size))
    np.testing.assert_allclose(found, field(16, size), atol=1e-12)


@pytest.mark.parametrize("place", ["centres", "all faces", "a ghost"])
def test_a_start_that_is_not_resolved_leaves_the_placement_open(place):
    coarse, fine = map(PLACES[place], (16, 32))
    interpolate = resampler(coarse, fine)
    interpolate(*(1.0 * (abs(x - 0.4) < 0.22) for x in (coarse, fine)))
    np.testing.assert_allclose(interpolate(wave(coarse), wave(fine)), wave(fine), atol=1e-12)


def test_a_placement_does_not_hide_a_later_error_of_the_solver():
    coarse, fine = map(PLACES["centres"], (8, 16))
    interpolate = resampler(coarse, fine)
    interpolate(wave(coarse), wave(fine))
    found = interpolate(wave(coarse - 1 / 32), wave(fine))
    np.testing.assert_allclose(found, wave(fine - 1 / 32), atol=1e-12)


def test_land_does_not_spread_into_the_sea():
    coarse = np.array([np.nan, np.nan, 5.0, 5.0, 5.0, np.nan])
    np.testing.assert_allclose(resampled(coarse, np.full(12, 5.0)), 5)


def turbulence(seed, width):
    return gaussian_filter(np.random.default_rng(seed).normal(size=(48, 48)), width, mode="wrap")


RESTRICTIONS = {
    "points": lambda u: u[::2, ::2],
    "means": lambda u: u.reshape(12, 4, 12, 4).mean(axis=(1, 3)),
    "filtered": lambda u: gaussian_filter(u, 1, mode="wrap")[::2, ::2],
}


@pytest.mark.parametrize("width", [0.5, 2, 6])
@pytest.mark.parametrize("restriction", RESTRICTIONS)
def test_a_start_may_lack_what_the_coarse_grid_cannot_hold(restriction, width):
    fine = turbulence(0, width)
    coarse = RESTRICTIONS[restriction](fine)
    assert resampler(coarse, fine).is_same_state(coarse, fine)


@pytest.mark.parametrize("restriction", RESTRICTIONS)
def test_a_start_with_a_tenth_of_another_state_is_told_apart(restriction):
    fine = turbulence(0, 5)
    coarse = RESTRICTIONS[restriction](fine + 0.1 * turbulence(1, 5))
    assert not resampler(coarse, fine).is_same_state(coarse, fine)
