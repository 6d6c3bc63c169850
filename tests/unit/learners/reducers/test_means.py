"""The mean of long gradients, made together with their angles: the same bits as by itself."""

import numpy as np
import pytest

from learners.reducers import mean, means, rules
from learners.reducers.angles import gram_matrix


def gradients(count, size, scale=1.0):
    rng = np.random.default_rng([count, size])
    return [scale * rng.standard_normal(size, dtype=np.float32) for _ in range(count)]


@pytest.mark.parametrize(("count", "size"), [(1, 7), (3, 1024), (4, 50_001), (15, 20_000)])
@pytest.mark.parametrize("scale", [1.0, 1e-25, 1e25], ids=["usual", "short", "long"])
def test_the_compiled_way_makes_the_same_mean_and_products(monkeypatch, count, size, scale):
    given = gradients(count, size, np.float32(scale))
    apart, gram = means.mean_and_gram(given)
    assert mean(np.stack(given)).tobytes() == apart.tobytes()
    monkeypatch.setattr(means, "MANY", 0)
    monkeypatch.setattr(rules, "MANY", 0)
    together, whole = means.mean_and_gram(given)
    assert together.tobytes() == apart.tobytes() == mean(np.stack(given)).tobytes()
    np.testing.assert_allclose(whole, gram, rtol=1e-4, atol=1e-4 * np.diag(gram).max())
    np.testing.assert_allclose(
        whole, gram_matrix([*given, apart]), rtol=1e-4, atol=1e-4 * gram.max()
    )


def test_a_mean_of_negative_zeros_is_zero_whoever_adds_them_up(monkeypatch):
    given = [np.full(5000, -0.0, np.float32)] * 3
    apart, _ = means.mean_and_gram(given)
    monkeypatch.setattr(means, "MANY", 0)
    together, _ = means.mean_and_gram(given)
    assert not np.signbit(apart).any()
    assert together.tobytes() == apart.tobytes()


def test_compiled_loops_read_nothing_but_the_offers():
    """They are told addresses alone: what is not as long as the others is refused before."""
    short, usual = gradients(1, 600_000) + gradients(1, 1_500_000)
    with pytest.raises(ValueError, match="of equal length"):
        means.mean_and_gram([usual, short])
    with pytest.raises(ValueError, match="broadcast"):
        rules.weighted_sum(np.stack([usual, usual]), np.ones(3))
