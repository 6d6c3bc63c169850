"""The look-up is scored as the forecast that it is, and chooses its size on training samples."""

import numpy as np
import pytest

from transforms.symmetry import Mirror
from workflow.scoring.lookup import LookUp, lookup_crps, spectrum_mirrors


def table(spectra, flows, mirrors=()):
    clouds = np.reshape(flows, (-1, 1, 1))
    return LookUp(spectra, clouds, name="particles", normalise=lambda _, a: a, mirrors=mirrors)


def test_its_crps_is_the_area_under_the_squared_error_of_its_distribution_function():
    neighbours, truth = np.array([0.3, -0.5, 0.9]), 0.1
    x, step = np.linspace(-1, 1, 20001, retstep=True)
    error = (neighbours[:, None] <= x).mean(axis=0) - (truth <= x)
    assert lookup_crps(neighbours, truth, 3) == pytest.approx(np.sum(error**2) * step, rel=1e-3)


@pytest.mark.parametrize(("scatter", "counts"), [(0, {1, 2, 3}), (1, {16})])
def test_it_takes_more_neighbours_if_the_spectrum_tells_less(scatter, counts):
    light, noise = np.random.default_rng(0).uniform(-1, 1, (2, 300, 1))
    assert table({"light": light}, light + scatter * noise).best_count(0) in counts


def test_it_knows_the_mirror_images():
    mirrors = spectrum_mirrors([Mirror(columns=(0,), swap={"a": "b"}), Mirror(columns=(1,))])
    known = table({"a": np.array([[5.0], [9.0]]), "b": np.zeros((2, 1))}, [0.1, 0.2], mirrors)
    rows, distances = known.nearest({"a": np.zeros((1, 1)), "b": np.array([[9.0]])})
    assert [known.cloud(row).item() for row in rows[0]] == [-0.2, -0.1, 0.1, 0.2]
    assert distances[0, :2].tolist() == [0, 16]
