"""`GatedNet` sees as far as it declares, on any grid, and `tf32` reaches both of its passes."""

import itertools
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn

from learners.gated_net import GatedNet
from learners.learner import TorchLearner
from learners.optimizers import SGD
from learners.supervised import Supervised
from workflow.data.types import Batch
from workflow.errors import ConfigError


def random_network(*args, **settings):
    torch.manual_seed(0)
    network = GatedNet(*args, width=2, **settings).double()
    nn.init.normal_(network.last.weight)
    return network


@pytest.mark.parametrize(("asked", "seen"), [(1, 3), (3, 3), (4, 4), (5, 6), (10, 10), (11, 18)])
def test_the_declared_reach_is_the_true_one(asked, seen):
    network = random_network(1, dimensions=1, reach=asked)
    fields = torch.randn(1, 1, 81, dtype=torch.float64, requires_grad=True)
    network(fields)[0, 0, 40].backward()
    assert network.traits.reach == seen
    assert fields.grad.flatten().nonzero().flatten().tolist() == [*range(40 - seen, 41 + seen)]


@pytest.mark.parametrize("periodic", [*itertools.product([False, True], repeat=2)])
def test_a_shift_by_one_cell_commutes_only_along_periodic_axes(periodic):
    network, x = random_network(1, periodic=periodic), torch.randn(1, 1, 7, 13).double()
    for axis, wraps in enumerate(periodic, 2):
        assert torch.allclose(network(x.roll(1, axis)), network(x).roll(1, axis)) == wraps


@pytest.mark.parametrize("grid", [(3,), (1, 5), (2, 1, 3)])
def test_a_periodic_grid_may_be_shorter_than_a_stencil(grid):
    network = random_network(1, dimensions=len(grid), periodic=True)
    x, copies = torch.randn(1, 1, *grid).double(), (1, 1, *[9] * len(grid))
    torch.testing.assert_close(network(x).repeat(copies), network(x.repeat(copies)))


def test_it_starts_as_persistence_of_the_latest_frame():
    fields = torch.randn(2, 5, 6, 6)
    assert torch.equal(GatedNet(2, history=2, extra_channels=1)(fields), fields[:, 2:4])


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"reach": 0}, "reach"), ({"dimensions": 4}, "dimensions"), ({"width": 0}, "width")],
)
def test_bad_settings_are_named(settings, message):
    with pytest.raises(ConfigError, match=message):
        GatedNet(1, **settings)


def may_round():
    cudnn = torch.backends.cudnn
    return cudnn.conv.fp32_precision == "tf32", cudnn.rnn.fp32_precision == "tf32"


@pytest.mark.no_forks
@pytest.mark.medium
def test_pytorchs_switches_work_as_before_after_full_float32():
    script = """
import torch
from learners.runtime.environment import full_float32
backends = torch.backends
parts = backends.cudnn.conv, backends.cudnn.rnn, backends.cuda.matmul
for general in ("none", "ieee", "tf32", "none"):
    backends.fp32_precision = general
    print(*(part.fp32_precision for part in parts))
    if USE:
        with full_float32():
            assert {part.fp32_precision for part in parts} == {"ieee"}
backends.cudnn.allow_tf32 = backends.cuda.matmul.allow_tf32 = True
if USE:
    with full_float32():
        assert {part.fp32_precision for part in parts} == {"ieee"}
print(backends.cudnn.allow_tf32, backends.cuda.matmul.allow_tf32)
"""
    with_it, without = (
        subprocess.check_output([sys.executable, "-c", f"USE = {use}{script}"]) for use in (1, 0)
    )
    assert with_it == without


@pytest.mark.parametrize("tf32", [False, True])
def test_tf32_holds_in_both_passes_and_in_a_prediction_and_is_restored(tf32):
    seen = []

    class Watched(nn.Conv1d):
        def forward(self, x):
            seen.append(may_round())
            output = super().forward(x)
            if output.requires_grad:
                output.register_hook(lambda _: seen.append(may_round()))
            return output

    model = Supervised(network=Watched(1, 1, 1), tf32=tf32)
    learner = TorchLearner(name="a", model=model, optimizer=SGD(lr=0.1), seed=0)
    arrays = dict.fromkeys(("input", "target"), np.ones((2, 1, 4), np.float32))
    learner.backward(Batch(step=0, part=0, arrays=arrays, from_now=0, seed=0, digest="-"))
    with torch.no_grad():
        model.predict(model.build(), {"input": torch.ones(1, 1, 4)})
    assert seen == [(tf32, tf32)] * 3
    assert may_round() == (True, True)
