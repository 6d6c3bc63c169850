"""Loss functions on latents and fields. Those on clouds are in `distances`."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

WIDTHS = (0.05, 0.2, 0.9)  # kernel widths, as mean squared differences per latent dimension


class RelativeError(nn.Module):
    """The RMS error over the spatial standard deviation of the target, averaged over channels.

    Fields (batch, channels, *grid) then count equally whatever their amplitude. A standard
    deviation below `floor`, in normalised units, is replaced by it. Cells that are not `valid` are
    left out.

    Args:
        floor: Smallest standard deviation to divide by.
    """

    def __init__(self, floor: float = 1e-3) -> None:
        super().__init__()
        self.floor = floor

    def forward(self, output: Tensor, target: Tensor, valid: Tensor | None = None) -> Tensor:
        errors, cells = (output - target).flatten(2), target.flatten(2)
        if valid is not None:  # scaled so that sums over all cells give means over the valid ones
            valid = valid.flatten(2)
            count = valid.sum(dim=2, keepdim=True).clamp(min=1)
            mean = (cells * valid).sum(dim=2, keepdim=True) / count
            weights = valid * (cells.shape[2] / count).sqrt()
            errors, cells = errors * weights, (cells - mean) * weights
        spread = cells.std(dim=2, correction=0).clamp(min=self.floor)
        norms: Tensor = torch.linalg.vector_norm(errors, dim=2)
        return (norms / (math.sqrt(cells.shape[2]) * spread)).mean()


class RootMeanSquareError(nn.Module):
    """The mean of the samples' root mean square errors.

    Its gradient has the same size for every sample. Under the mean squared error, the quiet phases
    of a simulation count for almost nothing. Cells that are not `valid` are left out.

    Args:
        per_cell: Treat each cell of a field, or each row of a table, as such a sample.
    """

    def __init__(self, per_cell: bool = False) -> None:
        super().__init__()
        self.per_cell = per_cell

    def forward(self, output: Tensor, target: Tensor, valid: Tensor | None = None) -> Tensor:
        if self.per_cell:
            output, target = (x.movedim(1, -1).flatten(0, -2) for x in (output, target))
            valid = None if valid is None else valid.movedim(1, -1)
        errors = (output - target).reshape(len(target), -1)
        if valid is None:
            norms: Tensor = torch.linalg.vector_norm(errors, dim=1)
            return norms.mean() / math.sqrt(errors.shape[1])
        valid = valid.reshape(errors.shape)
        norms = torch.linalg.vector_norm(errors * valid, dim=1)
        cells = valid.sum(dim=1)
        return (norms / cells.clamp(min=1).sqrt()).sum() / cells.count_nonzero().clamp(min=1)


def kl_to_standard_normal(mean: Tensor, variance: Tensor) -> Tensor:
    """KL divergence of N(mean, variance) from N(0, 1), summed over the latent: (batch,)."""
    return 0.5 * (mean.square() + variance - 1.0 - variance.log()).sum(dim=1)


def mmd(x: Tensor, y: Tensor) -> Tensor:
    """Estimate the squared maximum mean discrepancy between samples x and y (batch, size).

    This is the unbiased pairwise estimator (Gretton et al. 2012, eq. 4) with inverse multiquadric
    kernels, and it can be negative. Its mean over all splits into micro-batches equals the
    full-batch value, so the averaged gradient is unbiased and learners need not exchange latents. A
    single row gives 0.
    """
    pairs = _kernel(x, x) + _kernel(y, y) - _kernel(x, y) - _kernel(y, x)
    batch = len(x)
    return (pairs.sum() - pairs.diagonal().sum()) / max(1, batch * (batch - 1))


def _kernel(x: Tensor, y: Tensor) -> Tensor:
    apart = (x.unsqueeze(1) - y.unsqueeze(0)).square().mean(dim=2)  # (batch, batch)
    return torch.stack([width / (width + apart) for width in WIDTHS]).sum(dim=0)
