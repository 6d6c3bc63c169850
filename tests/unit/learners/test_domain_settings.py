"""Periodic axes, kept integrals and relative noise."""

import itertools

import pytest
import torch

from learners.components.input_noise import noisy_samples, pink, relative_amplitude
from learners.data.inputs import VALID
from learners.data.unrolling import TrainingRollout
from learners.supervised import Supervised
from learners.unet import UNet
from workflow.errors import ConfigError


@pytest.mark.parametrize("periodic", [*itertools.product([False, True], repeat=2)])
def test_a_shift_commutes_with_the_unet_only_along_periodic_axes(periodic):
    torch.manual_seed(0)
    network, x = UNet(1, width=2, periodic=periodic), torch.randn(1, 1, 12, 16)
    torch.nn.init.normal_(network.last.weight)
    for axis, wraps in enumerate(periodic, 2):
        shifted = network(x.roll(4, axis))
        assert torch.allclose(shifted, network(x).roll(4, axis), atol=1e-5) == wraps


@pytest.mark.parametrize("periodic", [[True], ["x", "y"], "xy"])
def test_periodic_needs_one_flag_per_axis(periodic):
    with pytest.raises(ConfigError, match="one per axis"):
        UNet(1, periodic=periodic)


def test_only_the_declared_sums_over_valid_cells_are_kept():
    torch.manual_seed(0)
    model = Supervised(network=torch.nn.Conv1d(5, 2, 1), conserved=(1,), input_frames=2)
    valid = (torch.rand(3, 1, 9) > 0.3).expand(3, 5, 9)
    inputs = torch.randn(3, 5, 9) * valid
    output = model.predict(model.build(), {"input": inputs, "input" + VALID: valid})["target"]
    change = ((output - inputs[:, 2:4]) * valid[:, :2]).sum(2).abs()
    assert change[:, 1].max() < 1e-5 < change[:, 0].min()


def test_the_mask_of_an_unrolled_input_covers_its_given_fields():
    inputs = torch.arange(20.0).reshape(1, 4, 5) % 3
    arrays = {"input": inputs, "input" + VALID: inputs > 0, "target": torch.ones(1, 2, 2, 5)}
    second = TrainingRollout(arrays, history=1).arrays(1)
    assert torch.equal(second["input" + VALID], second["input"] > 0)


def test_noise_follows_the_error_and_never_exceeds_the_change():
    error, change = torch.tensor([[0.01, 0.01, 0.01], [1, 1e-6, 1]]).reshape(2, 3, 1, 1)
    amplitude = relative_amplitude(4, error, change, None)
    amplitude = amplitude * noisy_samples(torch.tensor([0.7, 0.7, 0.6])).reshape(3, 1, 1)
    assert amplitude.flatten().tolist() == pytest.approx([0.04, 1e-6, 0])


def test_pink_noise_has_the_variance_of_white_noise_and_more_power_in_long_waves():
    noise = pink(torch.randn(4000, 1, 64, generator=torch.Generator().manual_seed(0)))
    power = torch.fft.rfft(noise).abs().square().mean(dim=(0, 1))
    assert float(noise.square().mean()) == pytest.approx(1, rel=0.02)
    assert float(power[2] / power[30]) == pytest.approx(8, rel=0.1)  # (30 + 2) / (2 + 2)
