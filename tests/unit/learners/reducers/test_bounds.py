"""What rules promise against attackers who see everything, and that no lie breaks the promise."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.spatial.distance import cdist

from learners.attacks import Constant, GaussianNoise, SignFlip
from learners.collusion import (
    ALittleIsEnough,
    AttackDirection,
    InnerProduct,
    Mimic,
    Worst,
    apply_attack,
    largest_z,
    most_harmful_scale,
)
from learners.reducers import (
    Krum,
    MeanAroundMedian,
    MinimumDiameter,
    MultiKrum,
    NearestNeighbourMixing,
    TrimmedMean,
    geometric_median,
    mean,
    median,
)
from learners.reducers.bounds import guarantee
from workflow.errors import DataError

ATTACKS = [
    SignFlip(scale=1.0),
    SignFlip(scale=100.0),
    Constant(value=-100.0),
    GaussianNoise(scale=10.0),
    ALittleIsEnough(),
    ALittleIsEnough(z=1.5),
    InnerProduct(scale=0.5),
    Mimic(),
    Worst(away=AttackDirection.SPREAD),
    Worst(away=AttackDirection.MEAN),
]


def rules(max_byzantine):
    trimmed = TrimmedMean(trim=max_byzantine)
    return [
        median,
        geometric_median,
        trimmed,
        MeanAroundMedian(max_byzantine=max_byzantine),
        Krum(max_byzantine=max_byzantine),
        MultiKrum(max_byzantine=max_byzantine),
        MinimumDiameter(max_byzantine=max_byzantine),
        NearestNeighbourMixing(rule=trimmed, max_byzantine=max_byzantine),
    ]


def honest(k, d, shift=1.0, seed=0):
    return (np.random.default_rng([seed, k, d]).standard_normal((k, d)) + shift).astype(np.float32)


def error_and_spread(rule, x, max_byzantine):
    """Squared distance of the update from the honest mean; mean of the honest gradients' own."""
    good = x[: len(x) - max_byzantine].astype(np.float64)
    centre = good.mean(axis=0)
    return ((rule(x) - centre) ** 2).sum(), ((good - centre) ** 2).sum(axis=1).mean()


@pytest.mark.parametrize(
    ("rule", "k", "kappa"),
    [
        (TrimmedMean(trim=2), 9, 3.36),
        (median, 9, 7.84),
        (Krum(max_byzantine=2), 9, 8.40),
        (TrimmedMean(trim=2), 15, 1.29),
        (median, 15, 5.59),
        (Krum(max_byzantine=2), 15, 7.09),
        (geometric_median, 9, 7.84),
        (NearestNeighbourMixing(rule=TrimmedMean(trim=2), max_byzantine=2), 9, 9.97),
        (mean, 9, np.inf),
        (Krum(max_byzantine=1), 9, np.inf),  # set up for fewer attackers than there are
        (median, 4, np.inf),
    ],
    ids=repr,
)
def test_kappa_is_that_of_the_paper(rule, k, kappa):
    assert rule.kappa(k, 2) == pytest.approx(kappa, abs=0.005)


@pytest.mark.medium
@pytest.mark.parametrize("attack", ATTACKS, ids=repr)
@pytest.mark.parametrize(("k", "max_byzantine"), [(5, 1), (5, 2), (9, 2), (11, 5)])
def test_no_lie_breaks_the_promise(attack, k, max_byzantine):
    for d, seed in ((1, 1), (3, 2), (200, 3)):
        for rule in rules(max_byzantine):
            rng = np.random.default_rng(seed)
            good = honest(k - max_byzantine, d, seed=seed)
            x = apply_attack(attack, good, max_byzantine=max_byzantine, rule=rule, step=0, rng=rng)
            assert x.shape == (k, d)
            error, spread = error_and_spread(rule, x, max_byzantine)
            assert error <= rule.kappa(k, max_byzantine) * spread * (1 + 1e-5), rule
            if rule not in (median, geometric_median):  # they reckon with any minority
                logged = guarantee(rule, cdist(x, x, "sqeuclidean"))
                assert error**0.5 <= logged["bound"] * (1 + 1e-5), rule


def test_the_promise_is_logged_with_what_was_measured():
    x = np.concatenate([honest(7, 50), np.full((2, 50), 1e6, np.float32)])
    said = guarantee(TrimmedMean(trim=2), cdist(x, x, "sqeuclidean"))
    _, spread = error_and_spread(mean, x, 2)
    assert said["spread"] == pytest.approx(spread, rel=1e-6)
    assert said["likely"] == pytest.approx((3.36 * spread) ** 0.5, rel=1e-6)
    assert said["bound"] > 1e6
    assert (said["rule"], said["offers"], said["liars"]) == ("TrimmedMean(trim=2)", 9, 2)
    assert guarantee(mean, cdist(x, x, "sqeuclidean"))["bound"] is None
    assert guarantee(median, cdist(x, x, "sqeuclidean"))["liars"] == 4  # any minority


def test_lies_that_mimic_an_offer_do_not_shrink_what_is_promised():
    x = np.array([[-1.0], [0.0], [10.0], [10.0], [10.0]], np.float32)
    for rule in (TrimmedMean(trim=2), median, MultiKrum(max_byzantine=2)):
        error, _ = error_and_spread(rule, x, 2)
        said = guarantee(rule, cdist(x, x, "sqeuclidean"))
        assert said["likely"] == 0
        assert error**0.5 <= said["bound"]


def test_a_little_is_as_much_as_passes_for_honest():
    assert largest_z(40, 10) == pytest.approx(0.2533, abs=1e-4)  # 24 of 40: 26 - 10 support it
    assert largest_z(3, 2) == pytest.approx(0.4307, abs=1e-4)
    assert largest_z(4, 1) == 0.0
    with pytest.raises(DataError, match="Byzantine workers are the majority"):
        largest_z(2, 5)
    good = honest(10, 400)
    lie = ALittleIsEnough(z=1.5).lie(good, max_byzantine=2, rule=median)
    assert np.allclose(lie, good.mean(axis=0) - 1.5 * good.std(axis=0), atol=1e-6)


def test_the_worst_lie_does_no_less_harm_than_the_plain_one():
    good = honest(12, 300)
    for rule in (median, TrimmedMean(trim=3), Krum(max_byzantine=3)):
        harm = {}
        for attack in (ALittleIsEnough(), Worst(away=AttackDirection.SPREAD)):
            rng = np.random.default_rng(0)
            x = apply_attack(attack, good, max_byzantine=3, rule=rule, step=0, rng=rng)
            harm[type(attack)] = error_and_spread(rule, x, 3)[0]
        assert harm[Worst] >= harm[ALittleIsEnough]


def test_the_search_finds_a_peak_on_either_side_of_one():
    for peak in (0.3, 1.0, 7.0, 300.0):
        found = most_harmful_scale(lambda length, peak=peak: -abs(np.log(length / peak)), tries=30)
        assert found == pytest.approx(peak, rel=0.1)
