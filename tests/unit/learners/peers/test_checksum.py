"""The checksum of the weights shows any changed bit, and ignores caches."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from learners.components.complex_values import as_real
from learners.peers.collective import ALIGNMENT, _aligned
from learners.state.checksum import WeightChecksum


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.large = nn.Linear(301, 301)
        self.last = nn.Conv2d(3, 5, 3).to(memory_format=torch.channels_last)
        self.half_precision = nn.Parameter(torch.randn(3, dtype=torch.bfloat16))
        self.phase = nn.Parameter(torch.randn(5, dtype=torch.cfloat))
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("mask", torch.ones(3, dtype=torch.bool))
        self.register_buffer("empty", torch.zeros(0))
        self.register_buffer("cache", torch.zeros(2), persistent=False)


@pytest.mark.parametrize("name", [name for name in Mixed().state_dict() if name != "empty"])
def test_one_bit_of_any_tensor_changes_it(name):
    network = Mixed()
    before = WeightChecksum(network)()
    rng = np.random.default_rng(0)
    for place in (0, -1):
        other = copy.deepcopy(network)
        assert WeightChecksum(other)() == before
        tensor = as_real(other.state_dict()[name])
        values = tensor.flatten().clone()
        values.view(torch.uint8)[place] ^= 1 if name == "mask" else 1 << rng.integers(8)
        tensor.copy_(values.view(tensor.shape))
        assert WeightChecksum(other)() != before


def test_it_follows_reassigned_tensors_but_no_cache():
    network = Mixed()
    checksum = WeightChecksum(network)
    seen = [float(checksum())]
    network.cache = torch.ones(7)
    assert checksum() == seen[0]
    network.large.weight.data = -network.large.weight.data
    seen.append(float(checksum()))
    network.norm.running_mean = torch.ones(3)
    assert len({*seen, float(checksum())}) == 3


def test_aligned_buckets_send_each_value_once_and_only_when_it_is_complete():
    rng = np.random.default_rng(0)
    for _ in range(200):
        edges = np.cumsum([0, *rng.integers(8, 30, 5), rng.integers(1, 9)]).tolist()
        ranges = [(edges[i], edges[i + 1]) for i in (*rng.permutation(5), 5)]
        complete, sent = set(), []
        for (first, end), (a, b) in zip(ranges, _aligned(ranges), strict=True):
            complete.update(range(first, end))
            assert complete.issuperset(range(a, b))
            assert not a % ALIGNMENT
            sent += range(a, b)
        assert sorted(sent) == [*range(edges[-1])]
