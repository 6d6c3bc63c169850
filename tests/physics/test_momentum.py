"""How well a thermal plasma keeps its momentum, sum of m u and of E x B per cell.

Yee's staggered E, gathered with the shape that deposits, conserves charge but not momentum: the
force of a particle on another is not quite that of the other on it, and it feels its own field, by
as much as its shape does not hide the cells. So momentum is lost and won by small kicks, which
grow smaller with the order of the shape and do not depend on the precision. The level, known from
measurement, as a part of the electrons' N m v_th in 280 steps (14 / omega_p) with cells of one
Debye length and 32 particles: net at most 0.26 % for CIC, 0.09 % for TSC, 0.03 % for PCS with five
seeds; all kicks together 0.4 %, 0.14 %, 0.07 %.
"""

import functools
import math

import numpy as np
import pytest

from producers.solver import pic
from tests.support.sources.plasma import field, make, particles, put

pytestmark = pytest.mark.release

SPECIES = (
    pic.Species(name="e", charge=-1.0, mass=1.0),
    pic.Species(name="i", charge=1.0, mass=4.0),
)
GRID, PER_CELL, OMEGA_DT, THERMAL = (12, 12), 32, 0.05, 0.1
NET = {pic.Shape.CIC: 4e-3, pic.Shape.TSC: 1.5e-3, pic.Shape.PCS: 5e-4}


def momentum(slabs, before):
    """Of particles at n + 1/2 and fields, which were `before` at n, (3,), and the fields now."""
    share = OMEGA_DT**2 / PER_CELL
    now = np.array([field(slabs, component) for component in range(6)], float)
    middle = 0.5 * (now + before)
    total = np.cross(middle[:3], middle[3:], axis=0).sum(axis=(1, 2))
    for index, species in enumerate(SPECIES):
        total += species.mass * share * particles(slabs, index)[-3:].sum(axis=1)
    return total, now


@functools.cache
def course(shape, dtype):
    """Momentum (steps, 3) of a plasma that starts at random, neutral everywhere, in N m v_th."""
    slabs = make(
        grid=GRID,
        step=0.5,
        omega_dt=OMEGA_DT,
        per_cell=PER_CELL,
        species=SPECIES,
        shape=shape,
        dtype=dtype,
    )
    rng = np.random.default_rng(6)
    n = math.prod(GRID) * PER_CELL
    cells = np.stack([rng.integers(0, size, n) for size in GRID]).astype(np.int32)
    inside = rng.random((2, n), np.float32)
    for index, species in enumerate(SPECIES):
        u = rng.normal(0, THERMAL / np.sqrt(species.mass), (3, n))
        put(slabs, index, cells, inside, u)
    fields, found = np.zeros((6, *GRID[::-1])), []
    for _ in range(280):
        pic.step(slabs)
        total, fields = momentum(slabs, fields)
        found.append(total)
    return np.array(found) / (math.prod(GRID) * OMEGA_DT**2 * THERMAL)


@pytest.mark.parametrize("shape", list(pic.Shape))
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_momentum_stays_to_the_level_of_the_shape(dtype, shape):
    p = course(shape, dtype)
    assert np.abs(p - p[0]).max() < NET[shape]
    np.testing.assert_allclose(p, course(shape, "float64"), atol=1e-5)


def test_smoother_shapes_kick_less():
    cic, tsc, pcs = (
        np.abs(np.diff(course(shape, "float64"), axis=0)).sum(axis=0).max()
        for shape in (pic.Shape.CIC, pic.Shape.TSC, pic.Shape.PCS)
    )
    assert 2e-3 < cic < 8e-3
    assert tsc < 0.5 * cic
    assert pcs < 0.65 * tsc
