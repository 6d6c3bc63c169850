"""A GPU cuts and normalises batches from its own frames, with the bits that the CPU gives."""

from itertools import pairwise

import numpy as np
import pytest
import torch

from learners.data.batches import gathered
from learners.data.prefetch import Prefetcher
from learners.learner import TorchLearner
from learners.optimizers import SGD
from learners.replay import Shard
from learners.supervised import Supervised
from tests.support.gpu.stand_in import GPU, counts
from transforms.augmentation import Augmenter
from transforms.channel_normaliser import ChannelNormaliser
from transforms.fields import Patch
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.arrays import stored
from workflow.data.types import Box, Sample

SIDE = 128
FRAME_BYTES = 2 * SIDE * SIDE * 4
KNOWN = {"count": np.array(3), "mean": np.array([1e5, 299.3]), "m2": np.array([150.0, 170.0])}
MOMENTS = {f"{name}/{key}": value for name in ("input", "target") for key, value in KNOWN.items()}


class Spy(torch.nn.Conv2d):
    def __init__(self):
        super().__init__(2, 2, 1)

    def forward(self, x):
        Spy.input = x.detach().clone()
        return super().forward(x)


def frames_of(count, dtype=np.float32, odd=None):
    values = np.random.default_rng(0).normal(size=(count, 2, SIDE, SIDE))
    values = (7 * values + KNOWN["mean"][:, None, None]).astype(dtype)
    if odd is not None:
        values[:, 1, 3:40:30, 5] = odd
    return [stored.in_memory(frame).as_array() for frame in values]


def shard_of(frames, *, patch, for_gpu):
    normaliser = ChannelNormaliser()
    traits = NetworkTraits(periodic=True, reach=1)
    sampler = Augmenter([Patch(size=patch or 1)], normaliser=normaliser, history=1, traits=traits)
    shard = Shard(
        part=0,
        seed=0,
        now=len(frames),
        reservoir=0,
        rows=2,
        normaliser=normaliser,
        arrays=("input", "target"),
        sampler=sampler if patch else None,
        defers=True,
        for_gpu=for_gpu,
    )
    box = Box(index=0, offset=(0, 0), extent=(SIDE, SIDE))
    about = {"stream": "s", "time_s": 0.0, "box": box, "masked": True}
    pairs = enumerate(pairwise(frames))
    shard.insert(
        [Sample(**about, iteration=i, arrays={"input": a, "target": b}) for i, (a, b) in pairs]
    )
    return shard


def compare(frames, patch, steps, capacity_bytes=2**30):
    """Return the bytes that each step copies to the GPU, and the cache."""
    model = Supervised(network=Spy, input_frames=1)
    made = {"name": "a", "model": model, "optimizer": SGD(lr=0.1), "seed": 0}
    cpu, gpu = TorchLearner(**made, device="cpu"), TorchLearner(**made)
    plain, lazy = (shard_of(frames, patch=patch, for_gpu=flag) for flag in (False, True))
    prefetcher = Prefetcher(GPU)
    prefetcher.frames.capacity_bytes = capacity_bytes
    copied = []
    for step in range(steps):
        (on_host,) = gathered([plain.batch(step, MOMENTS)[1]])
        digest = on_host.digest
        expected, seen = cpu.backward(on_host)[1], Spy.input
        counts.clear()
        (sent,) = gathered([lazy.batch(step, MOMENTS)[1]], prefetcher)
        copied.append(counts["to_gpu"])
        assert not counts["syncs"]
        for _ in range(2):  # the second time from the host's arrays
            torch.testing.assert_close(gpu.backward(sent)[1].cpu(), expected, rtol=1e-2, atol=1e-3)
            assert torch.equal(Spy.input.cpu(), seen)
        assert sent.digest == digest
        assert prefetcher.frames.size_bytes <= capacity_bytes
    return copied, prefetcher.frames


@pytest.mark.parametrize("patch", [None, 48])
@pytest.mark.parametrize(
    ("dtype", "odd"), [(np.float32, None), (np.float64, None), (np.float32, np.nan)]
)
def test_a_frame_crosses_the_bus_once(patch, dtype, odd):
    frames = frames_of(4, dtype, odd)
    copied, cache = compare(frames, patch, steps=12)
    assert cache.size_bytes == sum(frame.nbytes for frame in frames)
    assert cache.size_bytes <= sum(copied) < 1.1 * cache.size_bytes


@pytest.mark.parametrize("patch", [None, 120])
def test_huge_cells_are_masked_as_on_the_cpu(patch):
    compare(frames_of(3, odd=1e9), patch, steps=3)
    assert Spy.input.abs().max() < 10


def test_a_cache_that_is_too_small_at_most_doubles_the_copies():
    frames, steps = frames_of(30), 40
    without = sum(compare(frames, 32, steps, capacity_bytes=0)[0])
    copied, cache = compare(frames, 32, steps, capacity_bytes=3 * FRAME_BYTES)
    assert cache.size_bytes == 3 * FRAME_BYTES
    assert without + FRAME_BYTES < sum(copied) - cache.size_bytes < 2 * without
