"""Skipped networks against the same computation in plain PyTorch."""

import pickle

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from learners.components.coupling import CouplingNetwork
from learners.inference.blocks import every_kth, find_blocks, remove_blocks, skipping
from learners.networks import build_network
from learners.unet import UNet
from workflow.data import plugins
from workflow.errors import ConfigError

WIDTH, ROWS = 8, 5
X = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def seeded():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        yield


def branch():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.f = branch()

    def forward(self, x):
        return x + self.f(x)


class InPlace(Block):
    def forward(self, x):
        y = self.f(x)
        y += x
        return y.relu_()


class Projected(Block):
    def forward(self, x):
        return self.f[0](x) + self.f[2](x)


class Shifted(Block):
    def forward(self, x):
        return x + self.f[0].bias


class Reversible(Block):
    def forward(self, x, rev=False):
        return x - self.f(x) if rev else x + self.f(x)


class Loop(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(branch() for _ in range(4))

    def forward(self, x):
        for layer in self.layers:
            x = x + 0.5 * torch.relu(layer(x))
        return x


def attention():
    return nn.TransformerEncoderLayer(WIDTH, 2, 16)


def stack(block=Block):
    return nn.Sequential(*(block() for _ in range(6)))


def blocks_of(network, x=X):
    return find_blocks(network, lambda: network(x))


@pytest.mark.parametrize("block", [Block, InPlace, attention])
def test_skipping_equals_a_network_without_the_blocks(block):
    network = nn.Sequential(stack(block), nn.Linear(WIDTH, WIDTH)).eval()
    full, expected = network(X), network[1](network[0][::2](X))
    blocks = blocks_of(network)
    assert blocks == {f"0.{i}": "block" for i in range(6)}
    with skipping(network, every_kth(blocks, 2)):
        assert torch.equal(network(X), expected)
    with skipping(network, every_kth(blocks, 0)):
        assert torch.equal(network(X), full)
    remove_blocks(network, every_kth(blocks, 2))
    assert torch.equal(network(X), expected)
    assert not any(name.startswith("0.1.") for name in network.state_dict())


def test_branches_of_sums_in_a_loop_are_skipped():
    network = nn.Sequential(Loop())
    with skipping(network, every_kth(blocks_of(network), 2)):
        skipped = network(X)
    network[0].layers = network[0].layers[::2]
    assert torch.equal(skipped, network(X))


@pytest.mark.parametrize(("k", "left"), [(0, 6), (2, 3), (3, 4), (4, 5)])
def test_flops_follow_the_formula(k, left):
    network = stack()
    chosen = every_kth(blocks_of(network), k)
    with skipping(network, chosen), FlopCounterMode(display=False) as counter:
        network(X)
    assert counter.get_total_flops() == left * 2 * (2 * ROWS * WIDTH * WIDTH)


@pytest.mark.parametrize("block", [branch, Projected, Shifted, Reversible])
def test_other_layers_are_refused(block):
    with pytest.raises(ConfigError, match="the network has 0"):
        every_kth(blocks_of(stack(block)), 2)


def test_a_unet_has_no_blocks():
    assert not blocks_of(UNet(1), torch.zeros(1, 1, 8, 8))


def test_an_invertible_network_stays_invertible():
    flow = CouplingNetwork(WIDTH, blocks=2, hidden=WIDTH, clamp=1.0)
    flow.blocks[0].of_first.insert(1, stack())
    network = nn.Sequential(stack(), flow)
    blocks = blocks_of(network)
    assert list(blocks) == [f"0.{i}" for i in range(6)]
    with skipping(network, every_kth(blocks, 2)):
        y = flow(X)[0]
    assert (flow.inverse(y) - X).abs().max() < 1e-5


@pytest.mark.medium
def test_training_with_skipping_reduces_the_error_of_skipping():
    def error(rate):
        inner = {"use": "learners.supervised:Supervised", "network": {"use": f"{__name__}:stack"}}
        spec = {"use": "learners.deploy.skipping:StochasticSkipping", "model": inner, "rate": rate}
        model = pickle.loads(pickle.dumps(plugins.build(spec, "model")))
        network, generator = build_network(model, 0), torch.Generator().manual_seed(0)
        optimizer = torch.optim.Adam(network.parameters(), 0.01)
        arrays = {"input": X, "target": X.roll(1, 1)}
        for _ in range(150):
            optimizer.zero_grad()
            model.losses(network, arrays, generator)["total"].backward()
            optimizer.step()
        assert torch.equal(model.predict(network, arrays)["target"], network(X))
        with skipping(network, every_kth(blocks_of(network), 2)):
            return model.losses(network, arrays, None)["total"].item()

    assert error(0.4) < 0.4 * error(0.0)
