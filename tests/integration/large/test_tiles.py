"""A prediction in tiles is that of the whole grid, and only a local network gets tiles."""

import math

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.supervised import Supervised
from learners.supervision.tiles import in_tiles
from learners.unet import UNet
from workflow.data.arrays import locality


@pytest.fixture(autouse=True)
def small_tiles(monkeypatch):
    monkeypatch.setattr(locality, "FEWEST_CELLS", 64)
    monkeypatch.setattr(locality, "SIDE_IN_HALOS", 3)


class Around(nn.Module):
    """A convolution, and a function of its result."""

    def __init__(self, function):
        super().__init__()
        self.conv = nn.Conv2d(2, 2, 3, padding=1)
        self.function = function

    def forward(self, x):
        return self.function(self.conv(x))


class TwoGrids(nn.Module):
    def __init__(self):
        super().__init__()
        self.coarse, self.fine = nn.Conv2d(2, 2, 3, padding=1), nn.Conv2d(2, 2, 5, padding=2)

    def forward(self, coarse, fine, scale):
        refined = nn.functional.interpolate(self.coarse(coarse), scale_factor=3)
        return self.fine(refined + fine) * scale[..., None, None]


def convolutions(mode="zeros", dilation=1):
    def conv():
        return nn.Conv2d(2, 2, 3, padding=dilation, dilation=dilation, padding_mode=mode)

    return nn.Sequential(conv(), nn.ReLU(inplace=True), conv())


def predictions(network, *inputs, **options):
    """Return the prediction without and with gradients, and the most cells of the first's calls."""
    torch.manual_seed(0)
    names = ("input", "second", "third")[: len(inputs)]
    model = Supervised(network=network, inputs=names, **options)
    built = model.build().eval()
    for parameter in built.parameters():
        nn.init.normal_(parameter, std=0.3)
    arrays = {name: torch.randn(shape) for name, shape in zip(names, inputs, strict=True)}
    whole = model.predict(built, arrays)["target"].detach()
    with torch.no_grad():
        model.predict(built, arrays)  # which measures the reach
        sizes = []
        built.register_forward_pre_hook(lambda _, x: sizes.append(math.prod(x[0].shape[2:])))
        return model.predict(built, arrays)["target"], whole, max(sizes)


def assert_equal(tiled, whole):
    torch.testing.assert_close(tiled, whole, rtol=0, atol=2e-5 * float(whole.std()))


@pytest.mark.parametrize(
    ("grid", "periodic"),
    [
        ((1001,), True),
        ((96, 100), True),
        ((97, 102), True),
        ((99, 101), False),
        ((70, 131), [True, False]),
        ((5, 300), [False, True]),
        ((5, 110, 122), [True, False, True]),
    ],
)
def test_a_unet_keeps_its_seams_its_walls_and_its_integrals(grid, periodic):
    network = UNet(2, dimensions=len(grid), width=2, periodic=periodic)
    tiled, whole, cells = predictions(network, (2, 2, *grid), conserved=(1,), input_frames=1)
    assert cells < math.prod(grid) / 1.4
    assert_equal(tiled, whole)


@pytest.mark.parametrize(
    "make",
    [
        convolutions,
        lambda: convolutions("circular"),
        lambda: convolutions("reflect", dilation=3),
        lambda: nn.Conv2d(2, 3, 1),
        lambda: nn.Sequential(nn.Conv2d(2, 2, 3, padding=1), nn.BatchNorm2d(2), nn.Dropout()),
        lambda: nn.Sequential(nn.Conv2d(2, 32, 4, stride=4), nn.PixelShuffle(4)),
        lambda: nn.Sequential(nn.Upsample(scale_factor=2, mode="bilinear"), convolutions()),
        lambda: nn.Sequential(UNet(2, width=2, periodic=True), convolutions("circular")),
        lambda: Around(lambda x: x.roll(7, -1)),
    ],
    ids=[
        "zeros",
        "circular",
        "dilated",
        "pointwise",
        "normalised",
        "patchify",
        "finer",
        "wrapped",
        "shift",
    ],
)
def test_the_reach_of_a_users_network_is_measured(make):
    tiled, whole, cells = predictions(make(), (1, 2, 132, 152))
    assert cells < 132 * 152 / 1.4
    assert_equal(tiled, whole)


def test_fields_on_two_grids_and_a_vector_are_divided_together():
    tiled, whole, cells = predictions(TwoGrids(), (2, 2, 64, 70), (2, 2, 192, 210), (2, 2))
    assert cells < 64 * 70 / 1.4
    assert_equal(tiled, whole)


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x - x.mean((2, 3), keepdim=True),
        lambda x: nn.functional.group_norm(x, 1),
        lambda x: torch.fft.irfft2(torch.fft.rfft2(x)[..., :9], x.shape[2:]),
        lambda x: x + torch.linspace(0, 1, x.shape[-1]),
        lambda x: x.diff(dim=-1, append=x[..., -1:]) * x.shape[-1],
        lambda x: x.reshape(1, 2, 132, 152),
        lambda x: x[..., 2:-2, 2:-2],
        lambda x: x.flip(-1),
        lambda x: x.mean((2, 3)),
    ],
    ids=["mean", "norm", "spectral", "position", "size", "fixed", "smaller", "mirror", "numbers"],
)
def test_any_other_network_gives_the_result_of_the_whole_grid(function):
    tiled, whole, _ = predictions(Around(function), (1, 2, 132, 152))
    assert_equal(tiled, whole)


def replaced(x, where, values):
    x = x.clone()
    x[..., *where] = values
    return x


def disk(y, x):
    return (y - 102) ** 2 + (x - 122) ** 2 < 9


def with_mask(x):
    return x * ~disk(torch.arange(x.shape[2])[:, None], torch.arange(x.shape[3]))


def in_numpy(x):
    values = x.detach().numpy().copy()
    values[..., 100:104, 120:124] = 0
    return torch.from_numpy(values)


def if_it_fits(x):
    return replaced(x, (100, 120), 0) if x.shape[2] > 100 and x.shape[3] > 120 else x


ALL = slice(None)
MASK = disk(*np.ogrid[:132, :152])
FAR_EFFECTS = {
    "a recycled inflow": lambda x: replaced(x, (0,), x[..., -20]),
    "an outflow fed from the inlet": lambda x: replaced(x, (-1, ALL), x[..., 15, :]),
    "a wall at its own mean": lambda x: replaced(x, (0,), x[..., 0].mean()),
    "a mirrored wall": lambda x: replaced(x, (0,), x[..., 0].flip(-1)),
    "a sponge": lambda x: replaced(x, (slice(140, 145),), 0),
    "an obstacle": lambda x: replaced(x, (slice(100, 104), slice(120, 124)), 0),
    "counted from the end": lambda x: replaced(x, (slice(-70, -68), slice(-80, -78)), 0),
    "a probe, if it fits": if_it_fits,
    "a computed mask": with_mask,
    "a stored mask": lambda x: x * torch.from_numpy(~MASK[: x.shape[2], : x.shape[3]]),
    "lists of cells": lambda x: replaced(x, np.nonzero(MASK[: x.shape[2], : x.shape[3]]), 0),
    "counted cells": lambda x: x * ~disk(*(torch.ones_like(x).cumsum(axis) for axis in (2, 3))),
    "a padded pattern": lambda x: (
        x
        + nn.functional.pad(
            x.new_ones(len(x), 1, 2, 2), (120, x.shape[3] - 122, 100, x.shape[2] - 102)
        )
    ),
    "an obstacle in NumPy": in_numpy,
}


@pytest.mark.parametrize("reach", [None, 1], ids=["measured", "declared"])
@pytest.mark.parametrize("name", FAR_EFFECTS)
def test_an_effect_that_no_seam_shows_is_found(name, reach):
    network = Around(FAR_EFFECTS[name])
    network.traits = billow.NetworkTraits(reach=reach)
    assert_equal(*predictions(network, (1, 2, 132, 152))[:2])


@pytest.mark.parametrize("reach", [None, 11], ids=["measured", "declared"])
@pytest.mark.parametrize(
    "function",
    [
        lambda x: replaced(x, (0,), 0),
        lambda x: replaced(x, (-1, ALL), x[..., -2, :]),
        lambda x: nn.functional.pad(x[..., 1:] - x[..., :-1], (1, 0)),
        lambda x: x[:, [1, 0]] * torch.tensor([[[2.0]], [[3.0]]]),
        lambda x: torch.cat(x.chunk(2, dim=1)[::-1], dim=1),
        lambda x: torch.where(x > 0, x, torch.zeros_like(x)),
        lambda x: nn.functional.layer_norm(x.permute(0, 2, 3, 1), [2], eps=1).permute(0, 3, 1, 2),
    ],
    ids=["wall", "outflow", "difference", "channels", "halves", "threshold", "channels last"],
)
@pytest.mark.medium
def test_walls_and_channels_may_be_indexed_in_tiles(function, reach):
    network = Around(function)
    network.traits = billow.NetworkTraits(reach=reach)
    tiled, whole, cells = predictions(network, (1, 2, 132, 152))
    assert cells < 132 * 152 / 1.4
    assert_equal(tiled, whole)


def test_it_is_found_once_training_has_switched_it_on():
    network = Around(lambda x: replaced(x, (0,), x[..., 0] + network.gate * x[..., -20]))
    network.gate = nn.Parameter(torch.zeros(()))
    inputs = [torch.randn(1, 2, 132, 152)]
    with torch.no_grad():
        for gate in (0, 1):
            network.gate.fill_(gate)
            assert_equal(in_tiles(lambda x: network(*x), network.eval(), inputs), network(*inputs))


def test_a_network_that_refuses_only_the_real_tiles_gets_the_whole_grid():
    def refuse_small(x):
        assert max(x.shape[2:]) >= 64
        return x

    assert_equal(*predictions(Around(refuse_small), (1, 2, 132, 152))[:2])


def test_a_default_device_does_not_switch_tiles_off(monkeypatch):
    monkeypatch.setattr(locality, "MOST_CELLS", 1000)
    network, cells = convolutions().eval(), []
    network.register_forward_hook(lambda _, __, output: cells.append(output[:, 0].numel()))
    fields = torch.randn(1, 2, 150, 150)
    with torch.no_grad(), torch.device("cpu"):
        in_tiles(lambda inputs: network(*inputs), network, [fields])
    assert max(cells) < 150**2


def test_a_random_network_repeats_its_draws_for_a_seed():
    model = Supervised(network=Around(lambda x: x + torch.randn_like(x)))
    network, drawn = model.build().eval(), []
    for seed in (1, 1, 2):
        torch.manual_seed(seed)
        with torch.no_grad():
            drawn.append(model.predict(network, {"input": torch.ones(1, 2, 99, 99)})["target"])
    assert [torch.equal(drawn[0], other) for other in drawn[1:]] == [True, False]


@pytest.mark.parametrize("is_local", [True, False])
def test_a_field_at_rest_does_not_mislead_the_measurement(is_local):
    function = (lambda x: x) if is_local else (lambda x: x * x.numel())
    model = Supervised(network=Around(function))
    network, sizes = model.build().eval(), []
    state = {"input": torch.ones(1, 2, 132, 152)}
    whole = model.predict(network, state)["target"].detach()
    with torch.no_grad():
        assert_equal(model.predict(network, state)["target"], whole)
        network.register_forward_pre_hook(lambda _, x: sizes.append(x[0].shape[2:]))
        assert_equal(model.predict(network, state)["target"], whole)
    assert ((132, 152) in sizes) != is_local


@pytest.mark.parametrize(("reach", "is_wrong"), [(0, True), (math.inf, False)])
def test_a_declared_reach_is_checked_and_can_forbid_tiles(reach, is_wrong, caplog):
    network = convolutions(dilation=2)
    network.traits = billow.NetworkTraits(reach=reach)
    tiled, whole, cells = predictions(network, (1, 2, 60, 60))
    assert_equal(tiled, whole)
    assert cells == 60 * 60
    assert caplog.text.count("sees further than its traits declare") == is_wrong
