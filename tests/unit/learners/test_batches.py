"""Learners gather batches from recipes without sharing memory by accident."""

from contextlib import closing

import numpy as np
import pytest
import torch

from learners.data.batches import gathered
from learners.data.inputs import to_tensors
from transforms.channel_normaliser import ChannelNormaliser
from workflow.data.arrays import stored
from workflow.data.recipes import BatchRecipe, RawSamples
from workflow.data.types import Batch


def recipe(step):
    batch = Batch(step=step, part=0, arrays={}, sample_keys=(), from_now=0, seed=0)
    rows = stored.stack([stored.in_memory(np.full(3, step, np.float32))] * 2)
    return BatchRecipe(batch, RawSamples({"x": rows}, None, {}))


def test_batches_that_are_kept_stay_valid():
    items = [recipe(0), recipe(1).gather(), recipe(2), recipe(3)]
    assert [batch.arrays["x"].mean() for batch in list(gathered(items))] == [0, 1, 2, 3]


def test_a_model_may_change_its_input_in_place():
    (batch,) = gathered([recipe(5)])
    for _ in range(2):
        x = to_tensors(batch.arrays, {"x": None}, where="test", device=torch.device("cpu"))["x"]
        assert np.shares_memory(x.numpy(), batch.arrays["x"])
        assert x.mul_(2).mean() == 10


@pytest.mark.parametrize(("limit_bytes", "prepared"), [(24, [0, 1]), (23, [0])])
def test_only_small_batches_are_prepared_early(monkeypatch, limit_bytes, prepared):
    monkeypatch.setattr("learners.data.batches.MAX_AHEAD_BYTES", limit_bytes)
    items = [recipe(step) for step in range(3)]
    assert [batch.arrays["x"].mean() for batch in gathered(items)] == [0, 1, 2]
    steps = []
    monkeypatch.setattr(BatchRecipe, "gather", lambda item, out: steps.append(item.step))
    with closing(gathered(items)) as batches:
        next(batches)
    assert steps == prepared


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("is_stored", [False, True])
def test_threads_and_the_compiled_loop_give_the_normalisers_bits(monkeypatch, dtype, is_stored):
    monkeypatch.setattr("workflow.data.recipes.KERNEL_VALUES", 1)
    monkeypatch.setattr("workflow.data.recipes.THREAD_BYTES", 1)
    raw = np.random.default_rng(0).normal(300, 5, (9, 2, 50)).astype(dtype)
    mean, std = np.array([301.1, 299.3]), np.array([3.3, 7.1])
    moments = {"x/count": np.array(1), "x/mean": mean, "x/m2": std**2}
    rows = stored.stack([*map(stored.in_memory, raw)]) if is_stored else raw
    found = RawSamples({"x": rows}, ChannelNormaliser(), moments).gather()["x"]
    np.testing.assert_array_equal(found, ChannelNormaliser().normalise("x", raw, moments))
    np.testing.assert_allclose(found, (raw - mean[:, None]) / std[:, None], rtol=1e-7)
