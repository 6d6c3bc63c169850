"""What every rule promises, present and future."""

from __future__ import annotations

import pickle

import numpy as np
import pytest

import learners.reducers as reducers
from learners.reducers import (
    AdaptiveClipping,
    Bucketing,
    CentredClipping,
    Krum,
    MeanAroundMedian,
    MultiKrum,
    NearestNeighbourMixing,
    TrimmedMean,
    geometric_median,
    krum,
    median,
)
from workflow.errors import DataError

NAMED = [getattr(reducers, name) for name in reducers.NAMES]
RULES = [
    *NAMED,
    TrimmedMean(trim=2),
    MeanAroundMedian(max_byzantine=2),
    MultiKrum(max_byzantine=2),
    CentredClipping(radius=0.5, rounds=1),
    Bucketing(rule=median),
    Bucketing(rule=krum, size=3),
    AdaptiveClipping(rule=median, max_byzantine=2),
    NearestNeighbourMixing(rule=geometric_median, max_byzantine=2),
    Bucketing(rule=NearestNeighbourMixing(rule=median, max_byzantine=1)),
]
D = 500


@pytest.fixture(params=RULES, ids=repr)
def rule(request):
    return request.param


def gradients(k=9, d=D):
    return np.random.default_rng(3).standard_normal((k, d)).astype(np.float32)


def update_or_refusal(rule, x):
    try:
        return rule(x)
    except DataError as e:
        return str(e)


def test_offers_become_one_float32_update(rule):
    update = rule(gradients())
    assert update.shape == (D,)
    assert update.dtype == np.float32


def test_the_same_offers_give_the_same_bits_and_stay_as_they_are(rule):
    x = gradients()
    x.flags.writeable = False
    kept = x.copy()
    assert rule(x).tobytes() == rule(x).tobytes()
    assert np.array_equal(x, kept)


def test_the_order_of_offers_changes_nothing(rule):
    x = gradients()
    for seed in range(5):
        mixed = np.random.default_rng(seed).permutation(x)
        assert np.allclose(rule(mixed), rule(x), atol=1e-6)


def test_equal_offers_are_the_update(rule):
    x = np.repeat(gradients(k=1), 9, axis=0)
    assert np.allclose(rule(x), x[0], rtol=1e-6, atol=0)


def test_one_offer_is_the_update_or_too_few(rule):
    x = gradients(k=1)
    made = update_or_refusal(rule, x)
    assert "needs more than" in made if isinstance(made, str) else np.allclose(made, x[0])


def test_no_offers_are_refused(rule):
    with pytest.raises(DataError, match=r"needs more than \d+ gradients"):
        rule(np.empty((0, 3), dtype=np.float32))


def test_the_update_lies_between_the_offers(rule):
    x = gradients()
    assert (rule(x) >= x.min(axis=0) - 1e-6).all()
    assert (rule(x) <= x.max(axis=0) + 1e-6).all()


@pytest.mark.parametrize("rule", [r for r in RULES if not isinstance(r, Bucketing)], ids=repr)
def test_scale_and_sign_pass_through(rule):  # other values go into other buckets
    x = gradients()
    assert np.allclose(rule(-4e-3 * x), -4e-3 * rule(x), rtol=1e-4, atol=1e-8)


@pytest.mark.parametrize(
    "rule", [r for r in RULES if not isinstance(r, Bucketing | AdaptiveClipping)], ids=repr
)
def test_a_shift_passes_through(rule):
    x = gradients()
    assert np.allclose(rule(x + np.float32(3)), rule(x) + 3, atol=1e-5)


@pytest.mark.parametrize("wrong", [np.nan, np.inf])
def test_a_value_that_is_not_finite_is_never_hidden(rule, wrong):
    x = gradients()
    x[2, 5] = wrong
    made = update_or_refusal(rule, x)
    if isinstance(made, str):
        assert f"contains {wrong} at index 5," in made
    elif np.isnan(wrong):  # an infinite one is only very large, and may be left out
        assert np.isnan(made[5])
        assert np.isfinite(np.delete(made, 5)).all()


def test_a_rule_travels_and_compares(rule):
    assert pickle.loads(pickle.dumps(rule)) == rule


@pytest.mark.parametrize("rule", [r for r in RULES if getattr(r, "by_column", False)], ids=repr)
def test_a_part_of_the_coordinates_is_reduced_as_within_the_whole(rule):
    x = gradients()
    assert np.array_equal(rule(x[:, 100:300]), rule(x)[100:300])


def test_a_liar_of_any_length_costs_no_digits_of_the_honest():
    x = gradients()
    honest = x[1:].copy()
    for far in (1e6, 1e18, 3e38):
        x[0] = far
        for rule in (
            Krum(max_byzantine=1),
            MultiKrum(max_byzantine=1),
            geometric_median,
            reducers.bulyan,
        ):
            assert np.abs(rule(x) - honest.mean(axis=0)).max() < 4
        assert np.allclose(MultiKrum(max_byzantine=1)(x), honest.mean(axis=0), atol=1e-6)
