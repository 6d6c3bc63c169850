"""Around invalid cells, a loss has the value and the gradient that the valid ones give alone."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from learners.data.inputs import VALID
from learners.supervised import Supervised
from workflow.data.plugins import Call

WEIGHTS = torch.ones(6, 8)


def summed(output, target):
    return (output - target).square().sum()


def summed_on_one_grid(output, target):
    return (WEIGHTS * (output - target).square()).sum()


def summed_entropy(output, target):
    return functional.binary_cross_entropy_with_logits(output, target, reduction="sum")


def check(loss, reference):
    generator = torch.Generator().manual_seed(0)
    model = Supervised(network=nn.Conv2d(1, 1, 1), loss=loss)
    network = model.build()
    for samples in (3, 5):
        inputs, target, draws = torch.rand(3, samples, 1, 6, 8, generator=generator)
        valid = draws > 0.4
        arrays = {"input": inputs, "target": target * valid, "target" + VALID: valid}
        found = model.losses(network, arrays, generator)["total"]
        expected = reference(network(inputs)[valid], target[valid])
        torch.testing.assert_close(found, expected)
        gradients = [torch.autograd.grad(total, network.weight) for total in (found, expected)]
        torch.testing.assert_close(*gradients)


@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize(
    "use",
    [
        "torch.nn:MSELoss",
        "torch.nn:L1Loss",
        "torch.nn:HuberLoss",
        "torch.nn:BCEWithLogitsLoss",
        "torch.nn:PoissonNLLLoss",
        "torch.nn.functional:mse_loss",
        "torch.nn.functional:smooth_l1_loss",
    ],
)
def test_a_loss_of_torch(use, reduction):
    loss = Call.of({"use": use, "reduction": reduction}, "loss")
    check(loss, loss.resolve())


@pytest.mark.parametrize(
    ("loss", "reference"),
    [(summed, summed), (summed_on_one_grid, summed), (summed_entropy, summed_entropy)],
)
def test_a_users_sum(loss, reference):
    check(loss, reference)
