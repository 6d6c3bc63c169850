"""Decoders: networks that make a cloud of points (rows, points, features) of a latent."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from workflow.errors import ConfigError
from workflow.plugins import MAX_SIZE, at_most

START = 0.5  # the size of the template at first, in standard deviations of the data


class Template(nn.Module):
    """An affine map of a learnt template cloud, and a displacement of each of its points.

    A drift, a temperature and a shear are affine and so are learnt in few steps, a vortex is not.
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
    """A coarse cube of cells, each halved along x, y and z once per entry of `channels`; every cell
    of the finest is a point. The Artificial Scientist's decoder, and for many points the lighter.
    """

    channels: tuple[int, ...] = (16, 8)  # numbers in a cell, from the coarsest cube to the finest

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "channels")
        if min(self.channels, default=0) < 1:
            raise ConfigError(f"Deconvolution: wanted channels of 1 or more, got {self.channels}.")

    def side(self, points: int) -> int:
        """Cells along an edge of the coarsest cube."""
        edge: int = round(points ** (1 / 3))
        halved: int = 2 ** len(self.channels)
        if edge**3 != points or edge % halved:
            raise ConfigError(
                f"Deconvolution: wanted the points of a cube whose edge is a multiple of {halved} "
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
    """(rows, features, points) -> (rows, points, features)."""

    def forward(self, cells: Tensor) -> Tensor:
        return cells.transpose(1, 2)


def perceptron(widths: Sequence[int]) -> nn.Sequential:
    """Linear layers from width to width, a SiLU between two of them."""
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise(widths):
        layers += [nn.Linear(before, after), nn.SiLU()]
    return nn.Sequential(*layers[:-1])
