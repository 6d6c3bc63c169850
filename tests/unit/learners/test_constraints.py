"""Bounds, sums and integrals are kept together, by the least correction."""

import numpy as np
import pytest
import torch

from workflow.data.constraints import Constraints, check_scaling, check_settings
from workflow.data.scaling import Scaling
from workflow.errors import ConfigError

LINEAR = {"low": 0.0, "high": 1.0}
ROOT = {**LINEAR, "power": 0.1, "floor": 1e-15}
ELEMENTS = [[1, 0, 0.2, 0.5, 0], [0, 1, 0.8, 0.5, 0]]


def case(seed):
    """Return random constraints on four fractions and a velocity, a start and a prediction."""
    rng = np.random.default_rng(seed)
    settings = {
        "bounds": [[0, 1 if rng.random() < 0.5 else None]] * 4,
        "sums": [[], [[1, 1, 1, 1]], ELEMENTS, [*ELEMENTS, [1, 1, 1, 1]]][seed % 4],
        "conserved": np.flatnonzero(rng.random(5) < [0, 0.5, 1][seed % 3]).tolist(),
        "scaling": [ROOT if rng.random() < 0.5 else LINEAR for _ in range(4)],
    }
    start = 10 ** rng.uniform(-12, 0, (3, 5, 7)) * (rng.random((3, 5, 7)) > 0.2)
    start[:, 0] += 0.1
    start[:, :4] /= start[:, :4].sum(axis=1, keepdims=True)
    error = 10 ** rng.uniform(-4, 1)
    prediction = start * np.exp(error * rng.normal(size=start.shape))
    return settings, start, prediction + 0.01 * error * rng.normal(size=start.shape)


@pytest.mark.parametrize("seed", range(72))
def test_any_prediction_keeps_everything(seed):
    settings, start, prediction = case(seed)
    weights = np.array([[[0.5, 1, 1, 2, 0, 1, 0.5]]]) if seed % 2 else None
    constraints = Constraints(5, **settings)
    kept = constraints.kept(prediction, start, weights)
    assert kept[:, :4].min() >= 0
    assert kept[:, :4].max() <= (settings["bounds"][0][1] or np.inf)
    for row in settings["sums"]:
        np.testing.assert_allclose(row @ (kept - start)[:, : len(row)], 0, atol=1e-7)
    integrals = ((kept - start) * (1 if weights is None else weights)).sum(axis=2)
    np.testing.assert_allclose(integrals[:, settings["conserved"]], 0, atol=1e-6)
    if 4 not in settings["conserved"]:
        np.testing.assert_array_equal(kept[:, 4], prediction[:, 4])
    tensors = (None if x is None else torch.tensor(x) for x in (prediction, start, weights))
    np.testing.assert_allclose(constraints.kept(*tensors), kept, atol=1e-6)


def test_a_small_error_gets_the_least_correction():
    rng = np.random.default_rng(0)
    start = rng.dirichlet([5] * 3, 4).T[None]
    prediction = start + 1e-3 * rng.normal(size=start.shape)
    settings = {"bounds": [[0, None]] * 3, "sums": [[1, 1, 1]], "conserved": [0, 1]}
    kept = Constraints(3, **settings, scaling=[LINEAR] * 3).kept(prediction, start)
    matrix = np.vstack([np.tile(np.eye(4), 3), np.kron(np.eye(3)[:2], np.ones(4))])
    root = np.sqrt(prediction.ravel())  # of the mobility
    least, *_ = np.linalg.lstsq(matrix * root, matrix @ (start - prediction).ravel())
    np.testing.assert_allclose((kept - prediction).ravel(), root * least, atol=1e-12)


def test_a_trace_keeps_its_digits_and_an_absent_species_stays_absent():
    start = np.array([0.3, 0.7, 1e-14, 0.0])[None, :, None]
    prediction = np.array([0.301, 0.7, 3e-14, -1e-9])[None, :, None]
    settings = {"bounds": [[0, None]] * 4, "sums": [[1, 1, 1, 1]], "conserved": []}
    kept = Constraints(4, **settings, scaling=[LINEAR, LINEAR, ROOT, ROOT]).kept(prediction, start)
    assert kept[0, 2, 0] == pytest.approx(3e-14, rel=1e-9, abs=0)
    assert kept[0, 3, 0] == 0


def test_its_gradient_is_that_of_finite_differences():
    rng = np.random.default_rng(1)
    start = torch.tensor(rng.dirichlet([5] * 3, 2).T[None], requires_grad=True)
    prediction = (start.detach() * 1.01 + 1e-3).requires_grad_()
    settings = {"bounds": [[0, None]] * 3, "sums": [[1, 1, 1]], "conserved": [1]}
    constraints = Constraints(3, **settings, scaling=[ROOT, LINEAR, LINEAR])
    assert torch.autograd.gradcheck(constraints.kept, (prediction, start))


@pytest.mark.parametrize("power", [0, 0.05, 0.5, 1])
def test_a_scaling_is_invertible_for_zeros_and_both_signs(power):
    scaling = Scaling.of([{"low": -5.0, "high": 5.0, "power": power, "floor": 1e-12}])
    values = np.array([-5, -1e-9, 0, 1e-13, 1e-6, 0.3, 5, 50])[None, None]
    normal = scaling.normalise(values)
    np.testing.assert_allclose(normal[0, 0, [0, 2, 6]], [-2, 0, 2], atol=1e-9)
    np.testing.assert_allclose(scaling.denormalise(normal), values, rtol=1e-7, atol=1e-15)
    if power == 0:
        wanted = 2 * np.log1p(0.3 / 1e-12) / np.log1p(5 / 1e-12)
        assert normal[0, 0, 5] == pytest.approx(wanted, rel=1e-5)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Scaling.of([{"low": 1, "high": 1}]), "a greater 'high'"),
        (lambda: Scaling.of([{**LINEAR, "power": 0.1}]), "positive 'floor'"),
        (lambda: Scaling.of([{**LINEAR, "root": 3}]), "'root': 3"),
        (lambda: check_settings([[1, 0]], []), r"\[least, greatest\]"),
        (lambda: check_settings([], [[0, 0]]), "some are not 0"),
        (lambda: check_scaling([None, [0, 1]], [], [LINEAR]), "channel 1 has bounds"),
        (lambda: Constraints(1, bounds=[], sums=[[1, 1]], conserved=[], scaling=[]), "only 1"),
    ],
)
def test_a_bad_setting_is_named(make, message):
    with pytest.raises(ConfigError, match=message):
        make()
