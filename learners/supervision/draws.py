"""The random choices of a batch. They are made before its loss, which can then be compiled."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from learners.networks import seeded_rng


class Draws(NamedTuple):
    """Noise has the variance 1. Each entry is None unless its setting of `Supervised` is on.

    Attributes:
        noise: For the input frames, (batch, history x channels, *grid).
        damping_noise: For the first sample, (history, 1, channels, *grid).
        damping_gain: Amplifies that sample.
        is_noisy: The samples that get relative noise, (batch, 1, ...).
        relative_noise: (history, batch, channels, *grid).
        trained_step: The only step of the samples that is trained, with `pushforward`.
    """

    noise: Tensor | None = None
    damping_noise: Tensor | None = None
    damping_gain: Tensor | None = None
    is_noisy: Tensor | None = None
    relative_noise: Tensor | None = None
    trained_step: int | None = None


def normal_like(frames: Tensor, generator: torch.Generator) -> Tensor:
    """Sample N(0, 1) in the shape and on the device of `frames`.

    Other devices would draw other values from the same seed. Votes may compare their gradients,
    so under deterministic algorithms the CPU draws them.
    """
    if frames.is_cpu or torch.are_deterministic_algorithms_enabled():
        return torch.randn(frames.shape, generator=generator).to(frames.device, non_blocking=True)
    seed = int(torch.randint(2**62, (), generator=generator))
    with seeded_rng(seed, frames.device):
        return torch.randn(frames.shape, device=frames.device)
