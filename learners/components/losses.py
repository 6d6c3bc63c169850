"""Loss functions on latents. Losses on clouds are in learners/components/distances.py."""

from __future__ import annotations

import torch
from torch import Tensor

WIDTHS = (0.05, 0.2, 0.9)  # kernel widths, as mean squared differences per latent dimension


def kl_to_standard_normal(mean: Tensor, variance: Tensor) -> Tensor:
    """KL divergence of N(mean, variance) from N(0, 1), summed over the latent: (rows,)."""
    return 0.5 * (mean.square() + variance - 1.0 - variance.log()).sum(dim=1)


def mmd(x: Tensor, y: Tensor) -> Tensor:
    """Estimate the squared maximum mean discrepancy between samples x and y (rows, size).

    This is the unbiased pairwise estimator (Gretton et al. 2012, eq. 4) with inverse multiquadric
    kernels, and it can be negative. Its mean over all splits into micro-batches equals the
    full-batch value, so the averaged gradient is unbiased and learners need not exchange latents. A
    single row gives 0.
    """
    pairs = _kernel(x, x) + _kernel(y, y) - _kernel(x, y) - _kernel(y, x)
    rows = len(x)
    return (pairs.sum() - pairs.diagonal().sum()) / max(1, rows * (rows - 1))


def _kernel(x: Tensor, y: Tensor) -> Tensor:
    apart = (x.unsqueeze(1) - y.unsqueeze(0)).square().mean(dim=2)  # (rows, rows)
    return torch.stack([width / (width + apart) for width in WIDTHS]).sum(dim=0)
