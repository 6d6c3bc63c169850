"""A memory of the last steps of a signal: coefficients of Legendre polynomials over a window.

    m(t) = A m(t - 1) + B u(t)

A and B are fixed: the memory u(t - window) ... u(t) as the polynomials see it (Voelker, Kajic,
Eliasmith, NeurIPS 2019, eq. 2), held constant between two steps. So m is a convolution, and whole
histories are worked through at once (Chilkuri, Eliasmith, ICML 2021, arXiv 2102.11417): the same
numbers but for rounding. Applied Brain Research states that it holds patents on the Legendre
Memory Unit: who sells what has one in it should look into that.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from workflow.errors import ConfigError


def state_matrices(order: int, window: int) -> tuple[Tensor, Tensor]:
    """A (order, order) and B (order,) for steps of one, in float64."""
    i = torch.arange(order, dtype=torch.float64)
    scale = (2 * i + 1) / window
    sign = torch.where(i[:, None] < i, -1.0, (-1.0) ** (i[:, None] - i + 1))
    whole = torch.zeros(order + 1, order + 1, dtype=torch.float64)
    whole[:order, :order] = scale[:, None] * sign
    whole[:order, order] = scale * (-1.0) ** i
    held = torch.linalg.matrix_exp(whole)  # the exact solution for a constant input
    return held[:order, :order], held[:order, order]


class LegendreMemory(nn.Module):
    """The memory of each feature of a signal; without parameters."""

    response: Tensor  # (window, order): of the memory to an input, by how many steps it is past

    def __init__(self, *, order: int, window: int) -> None:
        super().__init__()
        if not 1 <= order <= window:
            raise ConfigError(
                f"LegendreMemory: wanted an order from 1 to the window, got order {order} and "
                f"window {window}. A memory of n steps has at most n numbers."
            )
        transition, entry = state_matrices(order, window)
        response = [entry]
        for _ in range(window - 1):
            response.append(transition @ response[-1])
        self.register_buffer("response", torch.stack(response).float(), persistent=False)

    def forward(self, signal: Tensor) -> Tensor:
        """The memory (rows, features, order) after a signal (rows, steps, features), steps of at
        most the window; before it there was nothing."""
        ago = self.response[: signal.shape[1]].flip(0)
        return torch.einsum("rsf,so->rfo", signal, ago)

    def all(self, signal: Tensor) -> Tensor:
        """The memory after each step, (rows, steps, features, order)."""
        steps = signal.shape[1]
        length = 2 * steps  # so that the end does not run into the start
        spectra = (
            torch.fft.rfft(signal, length, dim=1),
            torch.fft.rfft(self.response[:steps], length, dim=0),
        )
        product = torch.einsum("rsf,so->rsfo", *spectra)
        memories: Tensor = torch.fft.irfft(product, length, dim=1)[:, :steps]
        return memories
