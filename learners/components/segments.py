"""Greedy learning over unrolled steps (GLEAM; Ozturkler et al. 2022, arXiv 2207.08393).

Each segment of a rollout has its own backward pass, which frees its activations before the next
segment begins.

A late segment starts from a state that has drifted, and cannot undo that. Its larger loss would
dominate and teach the model to damp the field, so it is scaled down to that of the first segment.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn


class SegmentGradients:
    """Sums the gradients of the segments, and hands them to the learner's one backward pass.

    The parameters' `.grad` and its hooks, which send a gradient once it is complete, see only that.
    """

    def __init__(self, network: nn.Module) -> None:
        self._parameters = [p for p in network.parameters() if p.requires_grad]
        self._sums: dict[nn.Parameter, Tensor] = {}
        self._first_loss: Tensor | None = None

    def add(self, loss: Tensor) -> None:
        """Differentiate a segment's share of the total loss."""
        value = loss.detach()
        first = self._first_loss = value if self._first_loss is None else self._first_loss
        has_grown = (first > 0) & (value > first)  # the ratio of log-likelihoods means nothing
        weight = torch.where(has_grown, first / value, 1.0)
        gradients = torch.autograd.grad(weight * loss, self._parameters, allow_unused=True)
        found: Sequence[Tensor | None] = gradients
        for parameter, gradient in zip(self._parameters, found, strict=True):
            if gradient is not None:
                earlier = self._sums.get(parameter)
                self._sums[parameter] = gradient if earlier is None else earlier + gradient

    def attach(self, total: Tensor) -> Tensor:
        """Return the value of `total`, with the summed gradient."""
        apply: Any = _KnownGradient.apply
        attached: Tensor = apply(total.detach(), [*self._sums.values()], *self._sums)
        return attached


class _KnownGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, gradients: list[Tensor], *parameters: Tensor) -> Tensor:
        ctx.gradients = gradients
        return value.clone()

    @staticmethod
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *(factor.reshape(()) * gradient for gradient in ctx.gradients)
