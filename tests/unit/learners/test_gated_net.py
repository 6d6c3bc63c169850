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


def plain_forward(network, x):
    """The same layers with NumPy's padding, on blocks of 2 x 2 cells if it has a fold."""

    def padded(layer, x):
        for axis, wraps in enumerate(network.periodic, 2):
            cells = np.pad(np.arange(x.shape[axis]), layer.dilation[0], "wrap" if wraps else "edge")
            x = x.index_select(axis, torch.tensor(cells))
        return layer._conv_forward(x, layer.weight, layer.bias)

    blocks = nn.functional.pixel_unshuffle(x, 2) if network.traits.stride == 2 else x
    features = padded(network.first, blocks)
    for layer in network.layers:
        features = features + nn.functional.glu(padded(layer, features), dim=1)
    change = padded(network.last, torch.cat([features, blocks], dim=1))
    return x + (nn.functional.pixel_shuffle(change, 2) if network.traits.stride == 2 else change)


@pytest.mark.parametrize("slab_cells", [1, 2**13])
@pytest.mark.parametrize(
    ("grid", "periodic", "fold"),
    [
        ((50,), False, 1),
        ((19, 3), True, 1),
        ((7, 33), [True, False], 1),
        ((21, 18), [False, True], 1),
        ((5, 17, 2), True, 1),
        ((17, 5, 6), False, 1),
        ((40, 12), [False, True], 2),
        ((6, 36), True, 2),
    ],
)
def test_training_and_predictions_in_slabs_equal_plain_layers(
    monkeypatch, grid, periodic, fold, slab_cells
):
    monkeypatch.setattr("learners.components.stencils.SLAB_CELLS", slab_cells)
    network = random_network(2, dimensions=len(grid), periodic=periodic, fold=fold).float()
    x = torch.randn(2, 2, *grid)
    expected = plain_forward(network, x)
    torch.testing.assert_close(network(x), expected, rtol=0, atol=1e-4)
    with torch.no_grad():
        torch.testing.assert_close(network(x), expected, rtol=0, atol=1e-4)


def test_many_small_grids_are_predicted_in_groups_without_extra_cells():
    network, cells = random_network(2, periodic=True).float(), []
    x = torch.randn(30, 2, 40, 56)
    expected = plain_forward(network, x)
    network.last.register_forward_hook(lambda _, __, output: cells.append(output.shape))
    with torch.no_grad():
        torch.testing.assert_close(network(x), expected, rtol=0, atol=1e-4)
    assert cells == [(6, 2, 40, 56)] * 5


def test_a_large_grid_reaches_no_layer_at_once():
    network, cells = random_network(1).float(), []
    for layer in (network.first, *network.layers, network.last):
        layer.register_forward_hook(lambda _, __, output: cells.append(output[0, 0].numel()))
    with torch.no_grad():
        network(torch.zeros(1, 1, 96, 2048))
    assert max(cells) <= 2**13
    assert sum(cells) == 6 * 96 * 2048  # none is computed twice


@pytest.mark.parametrize("fold", [2, 3])
@pytest.mark.parametrize("periodic", [False, True])
def test_each_half_of_an_uneven_axis_has_the_blocks_of_its_end(fold, periodic):
    network = random_network(1, dimensions=1, periodic=periodic, fold=fold, reach=4)
    x = torch.randn(1, 1, 121).double()
    found = network(x)
    if periodic:
        pieces = [(x[..., :120], slice(20, 60)), (x[..., 1:], slice(-61, -20))]
        around = network(torch.cat([x[..., -30:], x[..., :30]], dim=2))
        torch.testing.assert_close(
            torch.cat([found[..., -9:], found[..., :9]], 2), around[..., 21:39]
        )
    else:
        pieces = [(x[..., :120], slice(60)), (x[..., 1:], slice(-61, None))]
    for piece, own in pieces:
        torch.testing.assert_close(found[..., own], network(piece)[..., own])


def test_a_folded_network_sees_at_least_its_reach_and_at_most_what_it_declares():
    network = random_network(1, dimensions=1, reach=12, fold=2)
    for cell in (40, 41):
        fields = torch.randn(1, 1, 82, dtype=torch.float64, requires_grad=True)
        network(fields)[0, 0, cell].backward()
        seen = fields.grad.flatten().nonzero().flatten()
        assert sorted([cell - seen.min(), seen.max() - cell]) == [12, network.traits.reach]


def test_it_starts_as_persistence_of_the_latest_frame():
    fields = torch.randn(2, 5, 6, 6)
    assert torch.equal(GatedNet(2, history=2, extra_channels=1)(fields), fields[:, 2:4])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"reach": 0}, "reach"),
        ({"dimensions": 4}, "dimensions"),
        ({"width": 0}, "width"),
        ({"fold": 0}, "fold"),
    ],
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
