"""Legendre memory: a sliding window of a signal, stored as Legendre polynomial coefficients.

    m(t) = A m(t - 1) + B u(t)

The fixed matrices A and B project u(t - window) ... u(t) onto the polynomials (Voelker, Kajic,
Eliasmith, NeurIPS 2019, eq. 2), with a zero-order hold between steps. m is therefore a convolution,
and whole histories are processed in parallel with the same result up to rounding (Chilkuri,
Eliasmith, ICML 2021, arXiv 2102.11417).

Applied Brain Research states that it holds patents on the Legendre Memory Unit. Check this before
commercial use.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from workflow.errors import ConfigError


def state_matrices(order: int, window: float) -> tuple[Tensor, Tensor]:
    """Return A (order, order) and B (order,) for a unit time step, in float64."""
    i = torch.arange(order, dtype=torch.float64)
    scale = (2 * i + 1) / window
    sign = torch.where(i[:, None] < i, -1.0, (-1.0) ** (i[:, None] - i + 1))
    whole = torch.zeros(order + 1, order + 1, dtype=torch.float64)
    whole[:order, :order] = scale[:, None] * sign
    whole[:order, order] = scale * (-1.0) ** i
    held = torch.linalg.matrix_exp(whole)  # the exact solution for a constant input
    return held[:order, :order], held[:order, order]


class LegendreMemory(nn.Module):
    """A parameter-free Legendre memory of each feature; requires 1 <= order <= window."""

    response: Tensor  # (window, order) impulse response, indexed by lag

    def __init__(self, *, order: int, window: int) -> None:
        super().__init__()
        if not 1 <= order <= window:
            raise ConfigError(
                f"LegendreMemory requires 1 <= order <= window, got order {order} and window "
                f"{window}. A window of n steps has at most n coefficients."
            )
        transition, entry = state_matrices(order, window)
        response = [entry]
        for _ in range(window - 1):
            response.append(transition @ response[-1])
        self.register_buffer("response", torch.stack(response).float(), persistent=False)

    def forward(self, signal: Tensor) -> Tensor:
        """Return the final memory (batch, features, order) of a signal (batch, steps, features).

        The memory starts at zero, and steps must not exceed the window.
        """
        ago = self.response[: signal.shape[1]].flip(0)
        return torch.einsum("rsf,so->rfo", signal, ago)
