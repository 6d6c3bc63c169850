"""Particles that gather in one cell until it overflows: free flight, x(t) = x(0) + v t, for all."""

import numpy as np
import pytest

from producers.solver import pic
from tests.support.sources.plasma import make, particles, put

pytestmark = pytest.mark.release

SPECIES = (pic.Species(name="e", charge=-1.0, mass=1.0),)
EACH, STEPS, AIM = 20, 30, 14  # all of them are in cell AIM after that many steps
STEP = 0.7  # c dt [cells]


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("axis", "ranks"), [(0, 1), (1, 1), (1, 2)])
def test_a_cell_that_overflows_makes_room_and_loses_nobody(axis, ranks, dtype):
    slabs = make(
        grid=(16, 16),
        step=STEP,
        omega_dt=1e-9,
        per_cell=2,
        species=SPECIES,
        dtype=dtype,
        ranks=ranks,
        particles=400,
    )
    from_cell = np.repeat(np.arange(12, dtype=np.int32), EACH)
    cells = np.full((2, from_cell.size), 2, np.int32)
    cells[axis] = from_cell
    inside = np.random.default_rng(4).uniform(0.3, 0.7, cells.shape)
    v = np.zeros((3, from_cell.size))
    v[axis] = (AIM - from_cell) / STEPS / STEP  # of light
    put(slabs, 0, cells, inside, v / np.sqrt(1 - v[axis] ** 2))
    stores = set()
    for _ in range(STEPS):
        pic.step(slabs)
        stores.add(int(slabs[-1].particles[0].used[0]))
    assert stores == {0, 1}, "no cell has overflown"
    assert max(slab.particles[0].count.max() for slab in slabs) == from_cell.size
    found = particles(slabs, 0)
    expected = cells + inside
    expected[axis] += AIM - from_cell
    order, wanted = (np.argsort(x[1 - axis]) for x in (found, expected))
    np.testing.assert_allclose(found[:2, order], expected[:, wanted], atol=1e-4)
