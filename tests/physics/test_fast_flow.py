"""How fast a flow may be: why the producer warns above gamma = 1.5 (CIC), 1.3 (TSC), 1.2 (PCS).

With 80 cells per wavelength a seeded wave grows at the rate of test_kelvin_helmholtz, low by the
width of the shape, up to gamma = 1.5 with CIC (0.89 of it) and up to 1.3 with TSC (0.89). Beyond,
something else grows at the shear planes, faster the wider the shape (the cause is not proven: that
the shapes of the two streams overlap there, is likely): with TSC 1.25 times as fast as theory at
1.5; at gamma = 3 it is 2.5 times (CIC) and 4.4 times (TSC). Cold flows are unstable on a grid even
without a shear (finite grid, numerical Cherenkov radiation): of CIC particles at gamma = 1.5 and 3,
noise a few cells long grows faster than any wave of the shear.
"""

import math

import numpy as np
import pytest

from producers import shear
from producers.solver import pic
from producers.solver.pic import Shape
from tests.support.sources.plasma import field, lattice, make, put
from tests.support.sources.shear_wave import FASTEST, PROTONS, ratio, wavenumber

pytestmark = pytest.mark.release


@pytest.mark.parametrize(("gamma", "shape"), [(1.5, Shape.CIC), (1.3, Shape.TSC)])
def test_a_wave_of_a_flow_as_fast_as_is_allowed_grows_at_its_rate(gamma, shape):
    assert 0.85 < ratio(gamma=gamma, cells=80, shape=shape, height=60) < 1.0


@pytest.mark.filterwarnings("ignore:gamma = 1.5")
def test_at_gamma_1_5_the_wider_shape_already_grows_too_fast():
    assert 1.1 < ratio(gamma=1.5, cells=80, shape=Shape.TSC, height=60) < 1.5


@pytest.mark.filterwarnings("ignore:gamma = 3")
@pytest.mark.parametrize("shape", [Shape.CIC, Shape.TSC])
def test_at_gamma_3_the_plane_is_unstable_by_more_than_the_instability(shape):
    assert ratio(gamma=3.0, cells=80, shape=shape, height=48, window=(1.0, 3.0)) > 2.0


@pytest.mark.parametrize("gamma", [1.5, 3.0])
def test_a_uniform_cold_flow_grows_noise_faster_than_a_shear_flow_grows_waves(gamma):
    n, cell = 40, 2 * math.pi / wavenumber(FASTEST, gamma) / 80  # [c/omega_pe]
    omega_dt = 0.574 * cell
    species = (
        pic.Species(name="e", charge=-1.0, mass=1.0),
        pic.Species(name="i", charge=1.0, mass=PROTONS),
    )
    slabs = make(
        grid=(n, n), step=0.574, omega_dt=omega_dt, per_cell=4, species=species, shape=Shape.CIC
    )
    cells, inside = lattice((n, n), 2, 2)
    ions = np.zeros((3, cells.shape[1]))
    ions[0] = gamma * shear.beta(gamma)
    electrons = ions + 1e-8 * np.random.default_rng(0).normal(size=ions.shape)
    put(slabs, 0, cells, inside, electrons)
    put(slabs, 1, cells, inside, ions)
    strength = []
    for _ in range(round(45.0 / omega_dt)):
        pic.step(slabs)
        strength.append(sum((field(slabs, c) ** 2).mean() for c in (0, 1, 5)) ** 0.5)
    t = omega_dt * np.arange(len(strength))
    rate = np.polyfit(t[t > 18], np.log(np.array(strength)[t > 18]), 1)[0]
    assert rate > 1.2 * shear.growth_rate(wavenumber(FASTEST, gamma), gamma)
