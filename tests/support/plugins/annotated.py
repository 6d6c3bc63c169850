"""User code whose annotations name types that only a type checker imports."""

from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

    Width = int


class Net(torch.nn.Module):
    def __init__(self, width: Width = 4) -> None:
        super().__init__()
        self.first = torch.nn.Conv1d(2, width, 1)
        self.second = torch.nn.Conv1d(width, 2, 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.second(self.first(x).tanh())


class Halving(torch.optim.lr_scheduler.StepLR):
    def __init__(self, optimizer: Optimizer) -> None:
        super().__init__(optimizer, step_size=5, gamma=0.5)

    def step(self, epoch: Width | None = None) -> None:
        super().step(epoch)


def loss(prediction: Tensor, target: Tensor) -> Tensor:
    return (prediction - target).square().mean()
