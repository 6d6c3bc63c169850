"""The sizes of cells that follow from their coordinates."""

import numpy as np
import pytest

from workflow.data.types import Dimension
from workflow.scoring.cell_weights import _widths

ROWS = np.arange(-87.5, 90, 5)


def widths(places, name="x"):
    return _widths(Dimension("x", name, len(places), values=tuple(map(float, places))))


@pytest.mark.parametrize(
    "kept",
    [
        abs(ROWS) > 50,
        abs(ROWS) > 80,
        ROWS != 2.5,
        np.arange(36) % 6 < 3,
        (abs(ROWS) > 50) | (ROWS == 2.5),
        (ROWS > 0) | (ROWS == -87.5),
    ],
    ids=["caps", "four rows", "one missing", "bands", "a row between gaps", "a row at the end"],
)
@pytest.mark.parametrize("order", [1, -1])
def test_the_rows_beside_a_gap_keep_their_area(kept, order):
    rows = ROWS[kept][::order]
    np.testing.assert_allclose(widths(rows, "lat"), 5 * np.cos(np.radians(rows)))


@pytest.mark.parametrize(
    "places",
    [np.r_[160:180:2, -180:-160:2], np.r_[358, 0:20:2], np.r_[0:20:2, 340:360:2]],
    ids=["date line", "one cell west", "sorted"],
)
def test_longitudes_may_wrap(places):
    np.testing.assert_allclose(widths(places, "lon"), 2)


def test_each_side_of_a_gap_has_its_own_cells():
    inner, outer = np.geomspace(1, 2, 9), np.geomspace(5, 9, 7)
    expected = np.r_[np.gradient(inner), np.gradient(outer)]
    np.testing.assert_allclose(widths(np.r_[inner, outer]), expected)


STRETCHED = {
    "doubling": 2.0 ** np.arange(9),
    "decades": np.logspace(0, 5, 6),
    "Chebyshev": np.cos(np.linspace(0, np.pi, 17)),
    "few of Chebyshev": np.cos(np.linspace(0, np.pi, 5)),
    "tanh": np.tanh(np.linspace(-3, 3, 12)),
    "sinh": np.sinh(np.linspace(-5, 5, 12)),
    "refined blocks": np.cumsum([4] * 5 + [1] * 8 + [4] * 4 + [2] * 3),
    "elements": np.cumsum([0.17, 0.33, 0.33, 0.17] * 5),
    "random": np.cumsum(np.random.default_rng(0).uniform(0.5, 1.5, 200)),
}


@pytest.mark.parametrize("name", STRETCHED)
def test_a_stretched_grid_has_no_gap(name):
    np.testing.assert_allclose(widths(STRETCHED[name]), np.abs(np.gradient(STRETCHED[name])))
