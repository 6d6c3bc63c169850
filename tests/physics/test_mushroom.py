"""The mushroom instability: the shear flow of the Kelvin-Helmholtz run, with waves along z.

Cold electrons stream with +v0 and -v0 along x on both sides of y = 0; ions with them, immovable.
Units omega_pe, c/omega_pe; all perturbations go as exp(i(kz - wt) - kappa |y|) on both sides, where

    kappa^2 = k^2 - w^2 + 1/gamma

for E_x and for B_x. With surface currents v0 (xi_+ + xi_-), xi = i v_y / w, E_x, B_x and E_z
continuous and [B_z] that current, it follows for w = i Gamma that

    gamma Gamma^2 (gamma Gamma^2 + 1/gamma^2) (k^2 + Gamma^2 + 1/gamma) = v0^2 k^2

so Gamma -> v0 / sqrt(gamma) for k -> infinity, the rate of filamentation (E. P. Alves et al., Phys.
Rev. E 92, 021101 (2015): the instability of the transverse plane). Read from E_x(k) at the planes,
where it is greatest. The particle shape smears the step: the measured rate is some 3 % low.
"""

import math

import numpy as np
import pytest

from producers import shear
from producers.solver import pic
from tests.support.sources.plasma import field, lattice, make, mode, put

pytestmark = pytest.mark.release

GAMMA, STEP, NZ, SEED = 1.2, 0.5, 32, 1e-6
SPECIES = (
    pic.Species(name="e", charge=-1.0, mass=1.0),
    pic.Species(name="i", charge=1.0, mass=1e9),
)


def theory(k):
    """Gamma: a cubic in x = gamma Gamma^2, with one root above zero."""
    v0, a = shear.beta(GAMMA), k * k + 1 / GAMMA
    roots = np.roots([1 / GAMMA, GAMMA**-3 + a, a / GAMMA**2, -((v0 * k) ** 2)])
    (x,) = (root.real for root in roots if abs(root.imag) < 1e-12 and root.real > 0)
    return math.sqrt(x / GAMMA)


def flow(k, ny):
    """Slabs with a seeded wave of NZ cells along z, alike along x; omega_p dt."""
    grid, cell = (4, ny, NZ), 2 * math.pi / k / NZ  # [c/omega_pe]
    slabs = make(
        grid=grid,
        step=STEP,
        omega_dt=STEP * cell,
        per_cell=2,
        species=SPECIES,
        shape=pic.Shape.CIC,
    )
    cells, inside = lattice(grid, 1, 2, 1)
    _, y, z = cells + inside
    ions = np.zeros((3, y.size))
    ions[0] = shear.flow_sign(y, ny) * GAMMA * shear.beta(GAMMA)
    kappa = math.sqrt(k * k + theory(k) ** 2 + 1 / GAMMA) * cell
    electrons = ions.copy()
    electrons[1] += (
        SEED * np.cos(2 * np.pi / NZ * z) * np.exp(-kappa * shear.distance_to_shear(y, ny))
    )
    put(slabs, 0, cells, inside, electrons)
    put(slabs, 1, cells, inside, ions)
    return slabs, STEP * cell


@pytest.mark.parametrize(("k", "ny"), [(1.0, 64), (2.0, 80)])
def test_a_wave_across_the_flow_grows_at_the_cold_rate(k, ny):
    slabs, omega_dt = flow(k, ny)
    folds = theory(k) * omega_dt * np.arange(1, round(6.0 / theory(k) / omega_dt))
    amplitude = []
    for _ in folds:
        pic.step(slabs)
        waves = np.abs(mode(field(slabs, 0), 1, axis=2))  # (y, x)
        amplitude.append(waves[[ny // 4, 3 * ny // 4]].mean())
    window = folds > 3.0
    rate = np.polyfit(folds[window], np.log(np.array(amplitude)[window]), 1)[0]
    assert 0.95 < rate < 1.0


def test_theory_tends_to_the_rate_of_filamentation():
    assert theory(1e3) == pytest.approx(shear.beta(GAMMA) / math.sqrt(GAMMA), rel=1e-5)
    assert theory(1.0) < 0.85 * theory(2.0)  # the two waves tell the formula from its limit
