"""Stored arrays and joined samples behave like the NumPy arrays that they stand for."""

import numpy as np
import pytest

from workflow.data.abilities import ragged
from workflow.data.arrays import stored
from workflow.errors import DataError


def random(*shape):
    return np.random.default_rng(shape).normal(3, 2, shape).astype(np.float32)


def test_joining_and_indexing_share_pieces():
    a, b, c = random(1, 4), random(2, 4), random(3, 4)
    window = stored.concatenate([stored.in_memory(a), b])
    rows = stored.stack([window, c, window])
    expected = np.stack([np.concatenate([a, b]), c, np.concatenate([a, b])])
    np.testing.assert_array_equal(rows, expected)
    assert len(stored.pieces_in([rows])) == 3
    assert rows[-1].pieces == window.pieces
    np.testing.assert_array_equal(rows[1][2], c[2])  # within a piece
    with pytest.raises(ValueError, match="different shapes"):
        stored.stack([window, b])


@pytest.mark.parametrize("cells", [7, 8191, 20_001])
def test_moments_of_pieces_are_those_of_the_whole_array(cells):
    parts = [random(1, cells), random(3, cells), random(2, cells)]
    whole = np.concatenate(parts)
    expected = whole.mean(axis=1, dtype=float), whole.var(axis=1, dtype=float) * cells
    found = stored.channel_moments(stored.concatenate([*map(stored.in_memory, parts)]))
    np.testing.assert_array_equal(found, expected)


def test_non_finite_values_are_counted_per_use():
    frame = stored.in_memory(np.array([1, np.nan, np.inf], np.float32))
    assert stored.count_non_finite(stored.stack([frame, frame])) == 4


@pytest.mark.parametrize("keep", [np.asarray, stored.in_memory])
def test_joined_samples_keep_their_shapes_and_types(keep):
    samples = [
        {"x": random(n, 3), "edges": np.arange(2 * m).reshape(2, m), "label": np.array(n > 2)}
        for n, m in [(2, 0), (5, 4), (0, 1)]
    ]
    joined = ragged.join([sample | {"x": keep(sample["x"])} for sample in samples])
    assert ragged.count_samples(joined) == 3
    for found, sample in zip(ragged.split(joined), samples, strict=True):
        for name, array in sample.items():
            np.testing.assert_array_equal(np.asarray(found[name]), array, strict=True)
    with pytest.raises(DataError, match="same type"):
        ragged.join([{"x": np.zeros(2)}, {"x": np.zeros(2, int)}])


@pytest.mark.parametrize(("offset", "scale"), [(0.0, 1.0), (1e5, 1.0), (0.0, 1e-30), (0.0, 1e30)])
def test_the_moments_of_large_channels_are_those_of_numpy(offset, scale):
    values = np.random.default_rng(0).normal(offset, scale, (2, 2 * stored.BLOCK + 5))
    values = values.astype(np.float32)
    exact = values.astype(np.float64)
    expected = [exact.mean(axis=1), exact.var(axis=1) * exact.shape[1]]
    np.testing.assert_allclose(stored.channel_moments(values), expected, rtol=1e-10)
    values[1, -2:] = np.inf, -np.inf
    assert stored.count_non_finite(stored.in_memory(values, measured=True)) == 2
