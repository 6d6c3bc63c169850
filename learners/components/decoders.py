"""Decoders from latents (batch, latent) to point clouds (batch, points, features)."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.errors import ConfigError

START = 0.5  # initial scale of the template, in standard deviations of the data


class Template(nn.Module):
    """Decode by an affine map of a learned template cloud plus per-point displacements.

    Drift, temperature and shear are affine and are therefore learned quickly; a vortex is not.
    """

    def __init__(self, *, latent: int, hidden: Sequence[int], points: int, features: int):
        super().__init__()
        self.points, self.features = points, features
        self.cloud = nn.Parameter(torch.randn(points, features))
        self.moves = perceptron([latent, *hidden, features * (1 + features + points)])

    def forward(self, latent: Tensor) -> Tensor:
        f = self.features
        shift, matrix, displacement = self.moves(latent).split([f, f * f, f * self.points], dim=1)
        matrix = matrix.reshape(-1, f, f) + START * torch.eye(f, device=latent.device)
        cloud: Tensor = (
            self.cloud @ matrix + shift.unsqueeze(1) + displacement.reshape(-1, self.points, f)
        )
        return cloud


@dataclass(frozen=True, kw_only=True)
class Deconvolution:
    """Decode by upsampling a voxel cube; each final voxel becomes a point.

    This is the Artificial Scientist's decoder. It is smaller than `Template` for many points.

    Attributes:
        channels: Input channels of each layer, coarsest first. A layer doubles the cube's edge.
    """

    channels: tuple[int, ...] = (16, 8)

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "channels")
        if min(self.channels, default=0) < 1:
            raise ConfigError(
                "Deconvolution.channels must be one or more positive integers, got "
                f"{self.channels}."
            )

    def side(self, points: int) -> int:
        """Return the edge of the coarsest cube; raise ConfigError if none yields `points`."""
        edge: int = round(points ** (1 / 3))
        halved: int = 2 ** len(self.channels)
        if edge**3 != points or edge % halved:
            raise ConfigError(
                f"Deconvolution: points must be the cube of a multiple of {halved} "
                f"({(2 * halved) ** 3}, {(4 * halved) ** 3}, ...), got {points}."
            )
        return edge // halved

    def build(self, *, latent: int, points: int, features: int) -> nn.Module:
        side, first = self.side(points), self.channels[0]
        layers: list[nn.Module] = [
            nn.Linear(latent, first * side**3),
            nn.SiLU(),
            nn.Unflatten(1, (first, side, side, side)),
        ]
        for before, after in itertools.pairwise([*self.channels, features]):
            layers += [nn.ConvTranspose3d(before, after, kernel_size=2, stride=2), nn.SiLU()]
        return nn.Sequential(*layers[:-1], nn.Flatten(2), Points())


class Points(nn.Module):
    """(batch, features, points) -> (batch, points, features)."""

    def forward(self, cells: Tensor) -> Tensor:
        return cells.transpose(1, 2)


def perceptron(widths: Sequence[int]) -> nn.Sequential:
    """Build an MLP with the given widths and a SiLU between layers."""
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise(widths):
        layers += [nn.Linear(before, after), nn.SiLU()]
    return nn.Sequential(*layers[:-1])
