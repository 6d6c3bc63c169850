"""The instability itself: a seeded surface wave of the shear flow grows with

    Gamma^2 = (W/2) sqrt(W^2 + 8 k^2 v0^2) - k^2 v0^2 - W^2/2,   W^2 = (1 + m_e/m_i) / gamma^3

in units of omega_pe (see producers.shear), and not at all for k v0 > W. The particle shape smears
the step, so that the measured rate is low, never high, the more so the finer the wave: at the
fastest one by 3 % for CIC and 8 % for TSC with 40 cells per wavelength, 1 % and 3.5 % with 80.
"""

import math

import numpy as np
import pytest

from producers import shear
from producers.solver.pic import Pusher, Shape
from tests.support.sources.shear_wave import (
    FASTEST,
    GAMMA,
    PAIRS,
    PROTONS,
    amplitudes,
    ratio,
    wavenumber,
)

pytestmark = pytest.mark.release


@pytest.mark.parametrize("mass_ratio", [PROTONS, PAIRS])
def test_a_seeded_wave_grows_at_the_cold_fluid_rate(mass_ratio):
    coarse, fine = (
        ratio(cells=cells, mass_ratio=mass_ratio, shape=Shape.CIC) for cells in (40, 80)
    )
    assert 0.95 < coarse < 1.0
    assert 0.975 < fine < 1.0
    assert 1.0 - coarse > 1.8 * (1.0 - fine)


def test_the_smoother_shape_is_slower_and_its_error_halves_with_the_cell():
    coarse, fine = (ratio(cells=cells, shape=Shape.TSC) for cells in (40, 80))
    assert 0.90 < coarse < 0.95
    assert 0.95 < fine < 1.0
    assert 1.0 - coarse > 1.8 * (1.0 - fine)


@pytest.mark.parametrize(("kv", "cells"), [(0.3, 40), (FASTEST, 40), (0.8, 60)])
def test_waves_longer_and_shorter_than_the_fastest_grow_at_their_own_rate(kv, cells):
    assert 0.92 < ratio(kv=kv, cells=cells, shape=Shape.CIC) < 1.0
    fastest, mine = (shear.growth_rate(wavenumber(kv), GAMMA, PROTONS) for kv in (FASTEST, kv))
    assert kv == FASTEST or mine < 0.9 * fastest  # three rates, not one


def test_higuera_cary_gives_the_rate_of_boris():
    boris, other = (ratio(cells=40, shape=Shape.TSC, pusher=pusher) for pusher in Pusher)
    assert boris == pytest.approx(other, rel=1e-4)


def test_no_wave_grows_above_the_cutoff():
    assert shear.growth_rate(wavenumber(1.2), GAMMA, PROTONS) == 0.0
    _, amplitude = amplitudes(kv=1.2, cells=40, shape=Shape.TSC, duration=12.5)
    half = len(amplitude) // 2
    assert amplitude[half:].max() < 2 * amplitude[1:half].max()


def test_theory_has_its_maximum_where_the_formula_says():
    w, v0 = shear.natural_rate(GAMMA, math.inf), shear.beta(GAMMA)
    k = np.linspace(0.01, 1.2, 2000) * w / v0
    rates = np.array([shear.growth_rate(float(x), GAMMA) for x in k])
    assert rates.max() == pytest.approx(w / math.sqrt(8), rel=1e-6)
    assert k[rates.argmax()] * v0 / w == pytest.approx(math.sqrt(3 / 8), rel=2e-3)
