"""A normaliser's own `scale` is applied alike to batches of every size and kind."""

from types import SimpleNamespace

import numpy as np
import pytest

from learners.inference.predictor import Predictor
from tests.support.plugins.own_scales import SCALES, OwnScale, expected, fields
from workflow.data.arrays import stored
from workflow.data.recipes import RawSamples


def by_channels(sample):
    return stored.concatenate([stored.in_memory(channel[None]) for channel in sample])


@pytest.mark.parametrize("kind", SCALES)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_large_batch_is_normalised_with_it(monkeypatch, kind, dtype, is_stored):
    monkeypatch.setattr("workflow.data.recipes.KERNEL_VALUES", 1)
    raw, moments = fields(dtype)
    rows = stored.stack([*map(by_channels, raw)]) if is_stored else raw
    found = RawSamples({"x": rows}, OwnScale(kind=kind), moments).gather()["x"]
    np.testing.assert_allclose(found, expected(kind, raw), atol=1e-4)


@pytest.mark.parametrize("kind", SCALES)
def test_only_a_scale_by_channel_is_left_to_a_gpu(kind):
    raw, moments = fields(np.float32)
    scale = RawSamples({"x": raw}, OwnScale(kind=kind), moments).scale("x")
    assert (scale is not None) == (kind == "by channel")


def test_a_scale_by_frame_is_applied_to_pieces_that_are_smaller_than_a_frame():
    class ByFrame(OwnScale):
        def scale(self, name, stacked, moments):
            return np.arange(2.0).reshape(2, 1, 1), np.full((2, 1, 1), 2.0)

    raw, moments = fields(np.float32)
    pieces = [stored.stack([*map(stored.in_memory, frame)]) for frame in raw[0]]
    rows = stored.stack([stored.stack(pieces)])
    found = RawSamples({"x": rows}, ByFrame(), moments).gather()["x"]
    np.testing.assert_allclose(found[0], [raw[0, 0] / 2, (raw[0, 1] - 1) / 2])


@pytest.mark.parametrize("kind", SCALES)
def test_the_novelty_comes_from_stored_moments_only_with_a_scale_by_channel(kind):
    raw, moments = fields(np.float32)
    surrogate = SimpleNamespace(normaliser=OwnScale(kind=kind), moments=moments)
    predictor = SimpleNamespace(masks=False, _surrogate=surrogate)
    found = Predictor._rms_from_moments(predictor, "x", stored.in_memory(raw[0], measured=True))
    rms = np.sqrt(np.mean(expected(kind, raw[:1]) ** 2))
    assert found == (pytest.approx(rms, rel=1e-4) if kind == "by channel" else None)


@pytest.mark.parametrize("kind", SCALES)
def test_a_large_grid_is_normalised_and_restored_with_it(monkeypatch, kind):
    monkeypatch.setattr("transforms.channel_normaliser.BLOCK", 3)
    raw, moments = fields(np.float32)
    normaliser = OwnScale(kind=kind)
    normal = normaliser.normalise("x", raw, moments)
    np.testing.assert_allclose(normal, expected(kind, raw), atol=1e-4)
    mean, std = SCALES[kind](normal)
    restored = normaliser.denormalise("x", normal, moments)
    np.testing.assert_allclose(restored, normal * std + mean, atol=1e-4)
