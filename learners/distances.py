"""Distances of particle clouds, as plug-ins: a (rows, n, f) and b (rows, m, f) give (rows,).

    Chamfer    to the nearest neighbour, both ways: fast to learn from, blind to how many are where
    Sliced     Wasserstein-1 along fixed directions: n log n, and knows how many are where
    Sinkhorn   Wasserstein-1 in all dimensions, blurred (the "earth mover's distance"): the dearest

Memory is bounded by `chunk`, or does not grow as n x m. Gradients are exact and repeatable.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

import torch
from torch import Tensor

from workflow.errors import ConfigError
from workflow.plugins import MAX_SIZE, at_most


class CloudDistance(Protocol):
    """How far apart clouds are; a frozen dataclass."""

    def __call__(self, a: Tensor, b: Tensor) -> Tensor: ...


# ---------------------------------------------------------------- nearest neighbours


class Power(enum.Enum):
    """What Chamfer averages over nearest neighbours."""

    EUCLIDEAN = "euclidean"  # |a - b|, as in the Artificial Scientist
    SQUARED = "squared"  # |a - b|^2


@dataclass(frozen=True, kw_only=True)
class Chamfer:
    """The mean over a of the distance to the nearest point of b, plus the same the other way
    (Fan, Su, Guibas 2017, eq. 1, with means). 0 for equal clouds.

    Neighbours are sought without a gradient, `chunk` points of `a` at a time, so that memory grows
    as rows x chunk x m and not as rows x n x m; the distances to them are then exact.
    """

    power: Power = Power.EUCLIDEAN
    chunk: int = 1024

    def __post_init__(self) -> None:
        if self.chunk < 1:
            raise ConfigError(f"Chamfer.chunk: wanted 1 or more points, got {self.chunk}.")

    def __call__(self, a: Tensor, b: Tensor) -> Tensor:
        to_b, to_a = nearest(a.detach(), b.detach(), chunk=self.chunk)
        there = self._lengths(a - _pick(b, to_b))  # (rows, n)
        back = self._lengths(b - _pick(a, to_a))  # (rows, m)
        return there.mean(dim=1) + back.mean(dim=1)

    def _lengths(self, difference: Tensor) -> Tensor:
        if self.power is Power.SQUARED:
            return difference.square().sum(dim=2)
        lengths: Tensor = torch.linalg.vector_norm(difference, dim=2)  # its gradient at 0 is 0
        return lengths


def nearest(a: Tensor, b: Tensor, *, chunk: int) -> tuple[Tensor, Tensor]:
    """Index of the nearest point of b for each of a (rows, n), and of a for each of b (rows, m)."""
    centre = b.mean(dim=1, keepdim=True)  # small numbers: |a|^2 - 2ab + |b|^2 loses fewer digits
    b = b - centre
    b_transposed = b.transpose(1, 2)  # (rows, f, m)
    b_squared = b.square().sum(dim=2).unsqueeze(1)  # (rows, 1, m)
    to_b, best, to_a = [], None, torch.empty(0)
    for first in range(0, a.shape[1], chunk):
        part = a[:, first : first + chunk] - centre
        distances = torch.baddbmm(b_squared, part, b_transposed, alpha=-2.0)  # less |a|^2
        to_b.append(distances.argmin(dim=2))
        distances += part.square().sum(dim=2, keepdim=True)
        shortest, index = distances.min(dim=1)  # (rows, m)
        if best is None:
            best, to_a = shortest, index
        else:
            to_a = torch.where(shortest < best, index + first, to_a)
            best = torch.minimum(shortest, best)
    return torch.cat(to_b, dim=1), to_a


def _pick(cloud: Tensor, index: Tensor) -> Tensor:
    """cloud[row, index[row]]; by index_select, whose gradient can be summed in a fixed order."""
    rows, points, features = cloud.shape
    first = torch.arange(rows, device=cloud.device).unsqueeze(1) * points
    flat = (index + first).reshape(-1)
    return cloud.reshape(-1, features).index_select(0, flat).reshape(rows, -1, features)


# ---------------------------------------------------------------- transport


@dataclass(frozen=True, kw_only=True)
class Sliced:
    """Sliced Wasserstein-1 (Bonneel et al. 2015): the mean, over directions, of the distance of the
    clouds' quantiles along it. Directions are the axes and as many more as `random` says, which
    never change.
    """

    random: int = 24

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "random")
        if self.random < 0:
            raise ConfigError(f"Sliced.random: wanted 0 or more directions, got {self.random}.")

    def __call__(self, a: Tensor, b: Tensor) -> Tensor:
        directions = _directions(a.shape[2], self.random).to(a)
        in_a, in_b, weights = (t.to(a.device) for t in shared_quantiles(a.shape[1], b.shape[1]))
        along_a = (a @ directions).sort(dim=1).values.index_select(1, in_a)  # (rows, k, directions)
        along_b = (b @ directions).sort(dim=1).values.index_select(1, in_b)
        apart: Tensor = (along_a - along_b).abs().mean(dim=2) @ weights.to(a)
        return apart


@lru_cache
def _directions(features: int, random: int) -> Tensor:
    """Unit vectors (features, features + random): the axes, then fixed random ones."""
    drawn = torch.randn(features, random, generator=torch.Generator().manual_seed(0))
    return torch.cat([torch.eye(features), drawn / drawn.norm(dim=0)], dim=1)


@lru_cache
def shared_quantiles(n: int, m: int) -> tuple[Tensor, Tensor, Tensor]:
    """Which of n and of m sorted numbers share a quantile, and for how much of the whole.

    Both quantile functions are steps, so that the distance is exact whatever n and m are.
    """
    steps = torch.cat([torch.arange(1, n + 1) * m, torch.arange(1, m + 1) * n])  # of n m
    ends = torch.unique(steps)
    starts = torch.cat([ends.new_zeros(1), ends[:-1]])
    return starts // m, starts // n, (ends - starts).double() / (n * m)


@dataclass(frozen=True, kw_only=True)
class Sinkhorn:
    """Wasserstein-1 of Euclidean distance: what it costs to carry a to b (Cuturi 2013).

    The plan comes from Sinkhorn's algorithm, annealed from the clouds' size down to `blur` in
    `steps`: the cost is above the least one by about `blur`. The gradient is that of the cost under
    this plan. Rows are taken one by one, so that memory grows as n x m.
    """

    blur: float = 0.02  # in the units of the clouds
    steps: int = 50

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "steps")
        if not self.blur > 0 or self.steps < 1:
            raise ConfigError(f"Sinkhorn: wanted blur > 0 and steps >= 1, got {self}.")

    def __call__(self, a: Tensor, b: Tensor) -> Tensor:
        return torch.stack([self._cost(*clouds) for clouds in zip(a, b, strict=True)])

    def _cost(self, a: Tensor, b: Tensor) -> Tensor:
        """Of a (n, f) and b (m, f)."""
        with torch.no_grad():
            apart = torch.cdist(a, b, compute_mode="donot_use_mm_for_euclid_dist")  # (n, m)
            plan = self._plan(apart)
            cost = (plan * apart).sum()
            pull = plan.div_(apart.clamp_(min=torch.finfo(a.dtype).eps))  # no slope where they meet
            slope_a = pull.sum(dim=1, keepdim=True) * a - pull @ b
            slope_b = pull.sum(dim=0).unsqueeze(1) * b - pull.T @ a
        total: Tensor = cost + _slope_only(a, slope_a) + _slope_only(b, slope_b)
        return total

    def _plan(self, apart: Tensor) -> Tensor:
        """How much goes from each to each, (n, m), in all 1."""
        n, m = apart.shape
        of_a, of_b = apart.new_zeros(n, 1), apart.new_zeros(1, m)  # potentials
        size = max(float(apart.max()), self.blur)
        for step in range(1, self.steps + 1):
            blur = size * (self.blur / size) ** min(1.0, 1.25 * step / self.steps)
            of_a = -blur * (((of_b - apart) / blur).logsumexp(dim=1, keepdim=True) - math.log(m))
            of_b = -blur * (((of_a - apart) / blur).logsumexp(dim=0, keepdim=True) - math.log(n))
        plan: Tensor = ((of_a + of_b - apart) / blur).exp() / (n * m)
        return plan


def _slope_only(points: Tensor, slope: Tensor) -> Tensor:
    """Zero, with a gradient."""
    return ((points - points.detach()) * slope).sum()
