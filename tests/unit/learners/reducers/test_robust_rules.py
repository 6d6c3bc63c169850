"""Rules by distance, and steps before them, against references written out the slow way."""

from __future__ import annotations

from itertools import combinations

import numpy as np
import pytest

from learners.reducers import (
    AdaptiveClipping,
    Bucketing,
    Bulyan,
    CentredClipping,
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
from workflow.errors import ConfigError, DataError

SIZES = [(5, 1), (9, 2), (11, 2), (15, 3)]


def gradients(k, d=300, seed=1, shift=0.0):
    return (np.random.default_rng([seed, k]).standard_normal((k, d)) + shift).astype(np.float32)


def distances(x):
    x = x.astype(np.float64)
    return np.array([[((a - b) ** 2).sum() for b in x] for a in x])


def closest_to_median(x, keep):
    order = np.argsort(np.abs(x - np.median(x, axis=0)), axis=0, kind="stable")[:keep]
    return np.take_along_axis(x, order, axis=0).mean(axis=0)


def scores(squared, max_byzantine):
    return np.sort(squared, axis=1)[:, : len(squared) - max_byzantine].sum(axis=1)


@pytest.mark.parametrize(("k", "max_byzantine"), [*SIZES, (6, 2), (8, 0)])
def test_mean_around_median_leaves_out_the_farthest(k, max_byzantine):
    x = gradients(k).astype(np.float64)
    wanted = closest_to_median(x, k - max_byzantine)
    assert np.allclose(
        MeanAroundMedian(max_byzantine=max_byzantine)(gradients(k)), wanted, atol=1e-6
    )


@pytest.mark.parametrize(("k", "max_byzantine"), SIZES)
def test_krum_takes_the_offer_with_the_closest_neighbours(k, max_byzantine):
    x = gradients(k)
    order = np.argsort(scores(distances(x), max_byzantine), kind="stable")
    if k - max_byzantine > 2:
        assert np.array_equal(Krum(max_byzantine=max_byzantine)(x), x[order[0]])
    wanted = x[order[: k - max_byzantine]].mean(axis=0)
    assert np.allclose(MultiKrum(max_byzantine=max_byzantine)(x), wanted, atol=1e-6)


@pytest.mark.parametrize(("k", "max_byzantine"), SIZES)
def test_minimum_diameter_is_that_of_all_sets(k, max_byzantine):
    x = gradients(k)
    squared = distances(x)
    sets = [list(s) for s in combinations(range(k), k - max_byzantine)]
    best = min(sets, key=lambda s: (squared[np.ix_(s, s)].max(), squared[np.ix_(s, s)].sum()))
    assert np.allclose(
        MinimumDiameter(max_byzantine=max_byzantine)(x), x[best].mean(axis=0), atol=1e-6
    )


@pytest.mark.parametrize(("k", "max_byzantine"), [(11, 2), (12, 2), (15, 3)])
def test_bulyan_is_krum_again_and_again_then_the_mean_around_the_median(k, max_byzantine):
    x = gradients(k)
    left, chosen = list(range(k)), []
    while len(chosen) < k - 2 * max_byzantine:
        some = scores(distances(x[left]), max_byzantine)
        chosen.append(left.pop(int(some.argmin())))
    wanted = closest_to_median(x[chosen].astype(np.float64), k - 4 * max_byzantine)
    assert np.allclose(Bulyan(max_byzantine=max_byzantine)(x), wanted, atol=1e-6)


@pytest.mark.parametrize("shift", [0.0, 10.0, 1000.0])
def test_at_the_geometric_median_the_directions_to_the_offers_cancel(shift):
    x = gradients(15, shift=shift).astype(np.float64)
    ways = x - geometric_median(x.astype(np.float32))
    pull = (ways / np.linalg.norm(ways, axis=1)[:, None]).sum(axis=0)
    assert np.linalg.norm(pull) < 1e-3 * (1 + shift / 100)  # what float32 can say at that distance


def test_the_geometric_median_of_a_triangle():
    flat = np.array([[0, 0], [1, 0], [-1, 0.1]], dtype=np.float32)  # an angle above 120 degrees
    assert np.allclose(geometric_median(flat), [0, 0], atol=1e-5)
    even = np.array([[0, 0], [2, 0], [1, 3**0.5]], dtype=np.float32)
    assert np.allclose(geometric_median(even), [1, 3**-0.5], atol=1e-6)


def test_centred_clipping_of_offers_within_the_radius_is_their_mean():
    x = gradients(9)
    assert np.allclose(CentredClipping(radius=10, rounds=1)(x), mean(x), atol=1e-6)
    far = x.copy()
    far[0] = 1e6
    moved = np.linalg.norm(CentredClipping()(far) - CentredClipping()(x))
    assert moved < np.linalg.norm(x[1]) / 2  # each of 3 rounds by a ninth of the radius


@pytest.mark.parametrize(("k", "max_byzantine"), SIZES)
@pytest.mark.parametrize("rule", [mean, median, geometric_median], ids=repr)
def test_nearest_neighbour_mixing_hands_on_means_of_neighbours(k, max_byzantine, rule):
    x = gradients(k)
    nearest = np.argsort(distances(x), axis=1)[:, : k - max_byzantine]
    mixed = np.array([x[near].mean(axis=0) for near in nearest])
    made = NearestNeighbourMixing(rule=rule, max_byzantine=max_byzantine)(x)
    assert np.allclose(made, rule(mixed), atol=1e-5)


def test_buckets_hold_each_offer_once():
    x = gradients(8)
    assert np.allclose(Bucketing(rule=mean, size=4)(x), mean(x), atol=1e-6)
    assert not np.allclose(Bucketing(rule=median, size=2)(x), median(x), atol=1e-2)


def test_adaptive_clipping_cuts_the_longest_to_the_next():
    x = np.diag(np.arange(1, 10)).astype(np.float32)  # lengths 1 to 9; 2 x 2 x 7 / 9 are 3 to cut
    cut = 9 * AdaptiveClipping(rule=mean, max_byzantine=2)(x)
    assert np.allclose(cut, [1, 2, 3, 4, 5, 6, 6, 6, 6])


@pytest.mark.parametrize(
    ("rule", "k", "least"),
    [
        (Krum(max_byzantine=2), 4, 4),
        (MultiKrum(max_byzantine=2), 4, 4),
        (MeanAroundMedian(max_byzantine=2), 4, 4),
        (MinimumDiameter(max_byzantine=2), 4, 4),
        (NearestNeighbourMixing(rule=median, max_byzantine=2), 4, 4),
        (AdaptiveClipping(rule=median, max_byzantine=2), 4, 4),
        (Bulyan(max_byzantine=2), 10, 10),
        (Bucketing(rule=TrimmedMean(trim=2), size=2), 8, 4),  # 4 buckets
    ],
    ids=repr,
)
def test_too_many_liars_for_so_few_offers_are_refused(rule, k, least):
    with pytest.raises(DataError, match=f"needs more than {least} gradients"):
        rule(gradients(k, d=5))
    assert np.isfinite(rule(gradients(k + 1 + isinstance(rule, Bucketing), d=5))).all()


def test_what_would_take_for_ever_is_refused():
    with pytest.raises(DataError, match=r"at most 20,000 subsets of 35 gradients.*Use MultiKrum"):
        MinimumDiameter(max_byzantine=10)(gradients(45, d=5))


def test_settings_without_sense_are_refused():
    for kind in (Krum, MultiKrum, Bulyan, MinimumDiameter, MeanAroundMedian):
        with pytest.raises(ConfigError, match="max_byzantine must be 0 or more, got -1"):
            kind(max_byzantine=-1)
    for make in (lambda: CentredClipping(radius=0), lambda: Bucketing(rule=mean, size=0)):
        with pytest.raises(ConfigError, match=r"requires radius > 0|size must be"):
            make()


# ---------------------------------------------------------------- several reducers
