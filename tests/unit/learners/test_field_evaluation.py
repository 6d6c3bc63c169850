"""VRMSE and rollouts against closed forms, and the U-Net's shapes."""

import numpy as np
import pytest
import torch

from learners.components.losses import RelativeError, RootMeanSquareError
from learners.evaluation.fields import FieldEvaluation, vrmse
from learners.supervised import Supervised
from learners.unet import UNet

WAVE = np.sin(np.linspace(0, 2 * np.pi, 16, endpoint=False))


def test_vrmse_does_not_depend_on_units_and_hides_no_divergence():
    truth = np.stack([1e-20 * WAVE, 1e20 * WAVE, 0 * WAVE + 3, WAVE])
    prediction = truth * np.array([[0.5], [0.5], [2], [np.nan]])
    np.testing.assert_allclose(vrmse(prediction, truth), [0.5, 0.5, np.nan, np.inf])


@pytest.mark.parametrize("every", [1, 3])
def test_a_rollout_feeds_the_model_its_own_output_and_the_right_time(every):
    def predict(arrays):  # 10% too large; the truth is multiplied by the time in each step
        _, latest, time = arrays["input"]
        return 1.1 * (time * latest)[None]

    amplitude = np.cumprod([1.0, *range(1, 9)])
    evaluation = FieldEvaluation(predict, target="target", history=2, horizon=7)
    for t in range(2, 9, every):
        frames = np.outer(amplitude[t - 2 : t + 1], WAVE)
        evaluation.add({"input": np.vstack([frames[:2], 0 * WAVE + t]), "target": frames[2:]}, 0, t)
    steps = evaluation.results(["u"])["steps"]
    for n in (4, 7):
        assert steps[n]["model"] == pytest.approx(1.1**n - 1)
        assert steps[n]["persistence"] == pytest.approx(1 - 1 / amplitude[n + 1])


@pytest.mark.parametrize("grid", [(7,), (5, 8), (1, 6, 3)])
def test_a_new_unet_is_persistence_on_any_grid(grid):
    fields = torch.rand(2, 5, *grid)
    network = UNet(2, history=2, extra_channels=1, dimensions=len(grid), width=2)
    assert torch.equal(network(fields), fields[:, 2:4])


def test_the_relative_loss_of_a_masked_field_is_that_of_its_valid_cells():
    model = Supervised(network=torch.nn.Identity, loss=RelativeError)
    output, truth = 5 + torch.randn(2, 3, 2, 16, generator=torch.Generator().manual_seed(0))
    valid = (torch.arange(16) >= 6).expand(truth.shape)
    arrays = {"input": output, "target": truth * valid, "target:valid": valid}
    found = model.losses(model.build(), arrays, None)["total"]
    torch.testing.assert_close(found, RelativeError()(output[..., 6:], truth[..., 6:]))


@pytest.mark.parametrize("first_valid", [(0, 0, 0), (6, 2, 16)])
def test_the_rms_loss_is_the_mean_of_the_samples_errors_on_their_valid_cells(first_valid):
    model = Supervised(network=torch.nn.Identity, loss=RootMeanSquareError)
    truth, errors = torch.randn(2, 3, 2, 16, generator=torch.Generator().manual_seed(0))
    errors *= torch.tensor([0.0, 10.0, 0.1])[:, None, None]
    output = (truth + errors).requires_grad_()
    arrays = {"input": output, "target": truth}
    if any(first_valid):
        valid = (torch.arange(16) >= torch.tensor(first_valid)[:, None, None]).expand(truth.shape)
        arrays |= {"target": truth * valid, "target:valid": valid}
    found = model.losses(model.build(), arrays, None)["total"]
    found.backward()
    kept = [e[:, first:].numpy() for e, first in zip(errors, first_valid, strict=True)]
    assert found.item() == pytest.approx(np.mean([np.sqrt(np.mean(e**2)) for e in kept if e.size]))
    assert output.grad.isfinite().all()


def test_the_relative_loss_is_the_vrmse_and_has_a_gradient_without_error():
    truth = torch.tensor(np.stack([WAVE, 100 * WAVE]))[None]
    output = (truth * torch.tensor([[1.0], [0.5]])).requires_grad_()
    (loss := RelativeError()(output, truth)).backward()
    assert loss.item() == pytest.approx(0.25)
    assert output.grad.isfinite().all()
