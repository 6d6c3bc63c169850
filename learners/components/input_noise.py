"""Noise on the input frames of a next-step model, from which it learns to damp its own errors."""

from __future__ import annotations

from functools import lru_cache
from statistics import NormalDist

import torch
from torch import Tensor

from learners.components.keeping import spatial_mean

NOISY_SHARE = 0.25  # of the samples; the others keep the model accurate on clean input
LONGEST_WAVE = 32  # cells; longer waves of pink noise have about equal power


def pink(white: Tensor) -> Tensor:
    """Give noise (batch, channels, *grid) a power that falls as 1 / wavenumber, and its variance.

    White noise lies almost wholly in the shortest waves, but errors grow in longer ones too.
    """
    axes = [*range(2, white.ndim)]
    gain = _pink_gain(white.shape[2:], white.device)
    coloured: Tensor = torch.fft.ifftn(torch.fft.fftn(white, dim=axes) * gain, dim=axes).real
    return coloured


@lru_cache(maxsize=1)
def _pink_gain(grid: torch.Size, device: torch.device) -> Tensor:
    by_axis = [torch.fft.fftfreq(length, device=device) for length in grid]
    wavenumbers = torch.stack(torch.meshgrid(*by_axis, indexing="ij")).norm(dim=0)
    power: Tensor = 1 / (wavenumbers + 1 / LONGEST_WAVE)
    return (power / power.mean()).sqrt()


def relative_amplitude(level: float, error: Tensor, change: Tensor, valid: Tensor | None) -> Tensor:
    """Return min(level x RMS error, RMS change) for each sample and channel.

    Args:
        level: `Supervised.relative_noise`.
        error: That of the model's prediction from the clean input, (batch, channels, *grid).
        change: The true change in that step.
        valid: The cells that count; None means all.
    """
    of_error, of_change = (spatial_mean(x.square(), valid).sqrt() for x in (error, change))
    return torch.minimum(level * of_error, of_change)


def noisy_samples(draws: Tensor) -> Tensor:
    """Choose the samples that get noise, from one draw of N(0, 1) each."""
    return draws > NormalDist().inv_cdf(1 - NOISY_SHARE)
