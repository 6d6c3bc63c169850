"""An invertible network of affine coupling blocks (Dinh et al. 2017; Kingma, Dhariwal 2018).

Each block scales and shifts one half of its input by a learned function of the other half, then
swaps the roles. A fixed permutation mixes the halves between blocks. The inverse is exact up to
rounding.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn


class CouplingNetwork(nn.Module):
    """An invertible map of vectors (batch, size), which may depend on a condition (batch, c)."""

    order: Tensor  # (blocks, size) permutation after each block
    back: Tensor  # (blocks, size) its inverse

    def __init__(self, size: int, *, blocks: int, hidden: int, clamp: float, condition: int = 0):
        super().__init__()
        self.blocks = nn.ModuleList(
            CouplingBlock(size, hidden=hidden, clamp=clamp, condition=condition)
            for _ in range(blocks)
        )
        fixed = torch.Generator().manual_seed(0)  # same in every learner; not checkpointed
        order = torch.stack([torch.randperm(size, generator=fixed) for _ in range(blocks)])
        self.register_buffer("order", order, persistent=False)
        self.register_buffer("back", order.argsort(dim=1), persistent=False)

    def forward(self, x: Tensor, condition: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return the output (batch, size) and the log-determinant of the Jacobian (batch,)."""
        volume = x.new_zeros(len(x))
        for block, order in zip(self.blocks, self.order, strict=True):
            x, grown = block(x, condition)
            x, volume = x.index_select(1, order), volume + grown
        return x, volume

    def inverse(self, y: Tensor, condition: Tensor | None = None) -> Tensor:
        """Return the input that maps to `y`."""
        for block, back in reversed(list(zip(self.blocks, self.back, strict=True))):
            y = block.inverse(y.index_select(1, back), condition)
        return y


class CouplingBlock(nn.Module):
    """One step of a CouplingNetwork."""

    def __init__(self, size: int, *, hidden: int, clamp: float, condition: int):
        super().__init__()
        self.middle = first = size // 2
        second = size - first
        self.clamp = clamp  # bounds the scale factor to exp(+-clamp)
        self.of_second = _between(second + condition, hidden, 2 * first)
        self.of_first = _between(first + condition, hidden, 2 * second)

    def forward(self, x: Tensor, condition: Tensor | None) -> tuple[Tensor, Tensor]:
        first, second = x.tensor_split([self.middle], dim=1)
        scale, shift = self._affine(self.of_second, second, condition)
        first, volume = first * scale.exp() + shift, scale.sum(dim=1)
        scale, shift = self._affine(self.of_first, first, condition)
        second, volume = second * scale.exp() + shift, volume + scale.sum(dim=1)
        return torch.cat([first, second], dim=1), volume

    def inverse(self, y: Tensor, condition: Tensor | None) -> Tensor:
        first, second = y.tensor_split([self.middle], dim=1)
        scale, shift = self._affine(self.of_first, first, condition)
        second = (second - shift) * (-scale).exp()
        scale, shift = self._affine(self.of_second, second, condition)
        first = (first - shift) * (-scale).exp()
        return torch.cat([first, second], dim=1)

    def _affine(
        self, network: nn.Module, half: Tensor, condition: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Return the log-scale, bounded by +-clamp, and the shift."""
        given = half if condition is None else torch.cat([half, condition], dim=1)
        scale, shift = network(given).chunk(2, dim=1)
        return self.clamp * 2 / math.pi * scale.atan(), shift


def _between(inputs: int, hidden: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.GELU(), nn.Linear(hidden, outputs))
