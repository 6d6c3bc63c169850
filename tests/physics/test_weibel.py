"""Electrons that are hotter along z than along x are unstable (Weibel), with waves of B_y along x.

A beam of (u_x, u_z) keeps u_z - A_z (charge -1), is pushed along x by v_z B_y and bunches; the
charge of +u_z and -u_z cancels. The current of all beams drives A_z, which grows with G [omega_p]:

    G^2 + k^2 + < [1 - v_z^2 - 2 v_x v_z^2 s + (1 - v_x^2) v_z^2 s^2] / gamma > = 0,
    s = k / (iG - k v_x),   mean over a bi-Maxwellian of spreads a along x, b along z [c]

For slow electrons this is the known one, stable where k^2 > b^2/a^2 - 1:

    G^2 + k^2 + 1 = b^2/a^2 [1 - sqrt(pi) g exp(g^2) erfc(g)],   g = G / (sqrt(2) k a)

On the grid k^2 is (2/dx sin(k dx/2))^2 and the mean has sinc(k dx/2)^(2 m + 2), shape order m: one
power m + 1 from the deposition and one from the gather.
"""

import math
from statistics import NormalDist

import numpy as np
import pytest

from producers.solver import pic
from tests.support.sources.plasma import field, lattice, make, mode, put

pytestmark = pytest.mark.release

ELECTRONS = pic.Species(name="e", charge=-1.0, mass=1.0)
CELLS, STEP = 16, 0.5  # per wavelength; c dt [cells]


def spread(count, width):
    """So many equally likely values of a normal distribution."""
    values = np.array([NormalDist().inv_cdf((n + 0.5) / count) for n in range(count)])
    return width * values / values.std()


def theory(k, a, b, *, order=None):
    """G, by bisection between nothing and the rate of cold beams; on the grid for an order."""
    ux, uz = spread(2000, a)[:, None], spread(16, b)
    gamma = np.sqrt(1 + ux**2 + uz**2)
    vx, vz = ux / gamma, uz / gamma
    sinc = np.sinc(1 / CELLS) if order else 1.0
    strength = sinc ** (2 * (order or 0) + 2)

    def excess(g):
        s = k / (1j * g - k * vx)
        response = (1 - vz**2 - 2 * vx * vz**2 * s + (1 - vx**2) * vz**2 * s**2) / gamma
        return g * g + (k * sinc) ** 2 + strength * response.mean().real

    low, high = 0.02 * b, 1.2 * b
    for _ in range(40):
        middle = 0.5 * (low + high)
        low, high = (middle, high) if excess(middle) < 0 else (low, middle)
    return low


def amplitudes(k, a, b, *, shape, duration):
    """omega_p t and |B_y(k)| of a quiet plasma: every velocity starts at every place."""
    omega_dt = STEP * 2 * np.pi / k / CELLS
    ux, uz = (u.ravel() for u in np.meshgrid(spread(96, a), spread(4, b)))
    slabs = make(
        grid=(CELLS, 4),
        step=STEP,
        omega_dt=omega_dt,
        per_cell=ux.size,
        species=(ELECTRONS,),
        shape=shape,
    )
    cells, inside = lattice((CELLS, 4), 1, 1)
    zeros, places = np.zeros(ux.size), cells.shape[1]
    u = np.tile([ux, zeros, uz], places)
    cells, inside = (np.repeat(at, ux.size, axis=1) for at in (cells, inside))
    u[2] += 1e-6 * np.cos(2 * np.pi / CELLS * (cells[0] + inside[0]))
    put(slabs, 0, cells, inside, u)
    found = []
    for _ in range(round(duration / omega_dt)):
        pic.step(slabs)
        found.append(abs(mode(field(slabs, 4), 1).mean()))
    return omega_dt * np.arange(1, len(found) + 1), np.array(found)


@pytest.mark.parametrize(("k", "shape"), [(1.0, pic.Shape.TSC), (2.5, pic.Shape.CIC)])
def test_a_wave_grows_at_the_rate_of_a_bi_maxwellian(k, shape):
    rate = theory(k, 0.02, 0.1, order=shape.order)
    t, found = amplitudes(k, 0.02, 0.1, shape=shape, duration=9.0 / rate)
    window = t * rate > 4.5
    assert np.polyfit(t[window], np.log(found[window]), 1)[0] == pytest.approx(rate, rel=0.01)


def test_warmth_along_the_wave_makes_short_waves_stable():
    """b/a = 3: the cut-off is at k = sqrt(8)."""
    assert theory(2.0, 0.05, 0.15) > 0.04
    _, found = amplitudes(3.3, 0.05, 0.15, shape=pic.Shape.TSC, duration=60.0)
    half = len(found) // 2
    assert found[half:].max() < found[:half].max()


@pytest.mark.parametrize("k", [0.5, 1.5, 3.0])
def test_theory_is_the_known_one_for_slow_electrons(k):
    a, b = 0.002, 0.01
    rate = theory(k, a, b)
    g = rate / (math.sqrt(2) * k * a)
    warm = 1 - math.sqrt(math.pi) * g * math.exp(g * g) * math.erfc(g)
    assert rate**2 + k * k + 1 == pytest.approx((b / a) ** 2 * warm, rel=1e-3)
    assert rate < 0.95 * b * k / math.sqrt(1 + k * k)  # of cold electrons
