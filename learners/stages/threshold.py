"""Threshold compression of activations (Gupta et al., arXiv 2010.08899).

Both functions are differentiable, so only the gradients of the kept values travel back.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor


def compress(activation: Tensor, density: float) -> tuple[Tensor, Tensor]:
    """Return the largest fraction `density` of each row's values, and a bit mask of them."""
    samples = activation.flatten(1)
    largest = (
        samples.detach().abs().topk(math.ceil(density * samples.shape[1]), sorted=False).indices
    )
    mask = torch.zeros_like(samples, dtype=torch.bool).scatter_(1, largest, True)
    return samples[mask], torch.from_numpy(np.packbits(mask.cpu().numpy()))


def expand(values: Tensor, bits: Tensor, shape: Sequence[int]) -> Tensor:
    """Invert `compress`, with zeros for the omitted values."""
    mask = torch.from_numpy(np.unpackbits(bits.cpu().numpy(), count=math.prod(shape)).view(bool))
    return values.new_zeros(shape).masked_scatter(mask.view(*shape).to(values.device), values)
