"""Distance plug-ins that map particle clouds (batch, n, f) and (batch, m, f) to (batch,).

    Chamfer    two-way nearest-neighbour distance: trains fast, but ignores density
    Sliced     Wasserstein-1 along fixed directions: O(n log n), sensitive to density
    Sinkhorn   regularised Wasserstein-1 (earth mover's distance): the most expensive

None needs the full (batch, n, m) distance tensor for large clouds. Gradients are exact and
reproducible.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

import torch
from torch import Tensor

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.errors import ConfigError


class CloudDistance(Protocol):
    """A frozen dataclass that maps clouds (batch, n, f) and (batch, m, f) to distances (batch,)."""

    def __call__(self, a: Tensor, b: Tensor) -> Tensor: ...


# ---------------------------------------------------------------- nearest neighbours


class Power(enum.Enum):
    """What Chamfer averages over nearest neighbours."""

    EUCLIDEAN = "euclidean"  # |a - b|, as in the Artificial Scientist
    SQUARED = "squared"  # |a - b|^2


@dataclass(frozen=True, kw_only=True)
class Chamfer:
    """Mean nearest-neighbour distance from a to b plus that from b to a; 0 for equal clouds.

    See Fan, Su, Guibas 2017, eq. 1, here with means. Neighbours are found without autograd and the
    distances to them are then computed exactly.

    Attributes:
        power: Whether to average distances or their squares.
        chunk: Points of `a` searched at a time. Memory grows as batch x chunk x m.
    """

    power: Power = Power.EUCLIDEAN
    chunk: int = 1024

    def __post_init__(self) -> None:
        if self.chunk < 1:
            raise ConfigError(f"Chamfer.chunk must be at least 1 point, got {self.chunk}.")

    def __call__(self, a: Tensor, b: Tensor) -> Tensor:
        to_b, to_a = nearest(a.detach(), b.detach(), chunk=self.chunk)
        there = self._lengths(a - _pick(b, to_b))  # (batch, n)
        back = self._lengths(b - _pick(a, to_a))  # (batch, m)
        return there.mean(dim=1) + back.mean(dim=1)

    def _lengths(self, difference: Tensor) -> Tensor:
        if self.power is Power.SQUARED:
            return difference.square().sum(dim=2)
        lengths: Tensor = torch.linalg.vector_norm(difference, dim=2)  # its gradient at 0 is 0
        return lengths


def nearest(a: Tensor, b: Tensor, *, chunk: int) -> tuple[Tensor, Tensor]:
    """Return nearest-neighbour indices from a into b (batch, n) and from b into a (batch, m)."""
    centre = b.mean(dim=1, keepdim=True)  # centring limits cancellation in |a|^2 - 2ab + |b|^2
    b = b - centre
    b_transposed = b.transpose(1, 2)  # (batch, f, m)
    b_squared = b.square().sum(dim=2).unsqueeze(1)  # (batch, 1, m)
    to_b, best, to_a = [], None, torch.empty(0)
    for first in range(0, a.shape[1], chunk):
        part = a[:, first : first + chunk] - centre
        distances = torch.baddbmm(b_squared, part, b_transposed, alpha=-2.0)  # without |a|^2
        to_b.append(distances.argmin(dim=2))
        distances += part.square().sum(dim=2, keepdim=True)
        shortest, index = distances.min(dim=1)  # (batch, m)
        if best is None:
            best, to_a = shortest, index
        else:
            to_a = torch.where(shortest < best, index + first, to_a)
            best = torch.minimum(shortest, best)
    return torch.cat(to_b, dim=1), to_a


def _pick(cloud: Tensor, index: Tensor) -> Tensor:
    """Return cloud[row, index[row]] by index_select, whose backward can be deterministic."""
    batch, points, features = cloud.shape
    first = torch.arange(batch, device=cloud.device).unsqueeze(1) * points
    flat = (index + first).reshape(-1)
    return cloud.reshape(-1, features).index_select(0, flat).reshape(batch, -1, features)


# ---------------------------------------------------------------- transport


@dataclass(frozen=True, kw_only=True)
class Sliced:
    """Sliced Wasserstein-1: the mean 1D distance over projections (Bonneel et al. 2015).

    Attributes:
        random: Number of fixed random directions used in addition to the coordinate axes.
    """

    random: int = 24

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "random")
        if self.random < 0:
            raise ConfigError(f"Sliced.random must be 0 or more directions, got {self.random}.")

    def __call__(self, a: Tensor, b: Tensor) -> Tensor:
        directions = _directions(a.shape[2], self.random).to(a, non_blocking=True)
        in_a, in_b, weights = (
            t.to(a.device, non_blocking=True) for t in shared_quantiles(a.shape[1], b.shape[1])
        )
        along_a = (a @ directions).sort(dim=1).values.index_select(1, in_a)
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
    """Align the quantile functions of n and m sorted values.

    Both are step functions, so the resulting distance is exact for any n and m.

    Returns:
        For each interval on which both are constant: the index into the n values, the index into
        the m values, and the interval's probability mass.
    """
    steps = torch.cat([torch.arange(1, n + 1) * m, torch.arange(1, m + 1) * n])  # in 1 / (n m)
    ends = torch.unique(steps)
    starts = torch.cat([ends.new_zeros(1), ends[:-1]])
    return starts // m, starts // n, (ends - starts).double() / (n * m)


@dataclass(frozen=True, kw_only=True)
class Sinkhorn:
    """Wasserstein-1 distance with Euclidean cost, by Sinkhorn's algorithm (Cuturi 2013).

    The gradient is that of the cost with the transport plan held fixed. Clouds are taken one at a
    time, so memory grows as n x m.

    Attributes:
        blur: Final regularisation, in the units of the clouds. The cost exceeds the optimum by
            about this much.
        steps: Iterations, during which the regularisation anneals from the cloud size to `blur`.
    """

    blur: float = 0.02
    steps: int = 50

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "steps")
        if not self.blur > 0 or self.steps < 1:
            raise ConfigError(f"Sinkhorn requires blur > 0 and steps >= 1, got {self}.")

    def __call__(self, a: Tensor, b: Tensor) -> Tensor:
        return torch.stack([self._cost(*clouds) for clouds in zip(a, b, strict=True)])

    def _cost(self, a: Tensor, b: Tensor) -> Tensor:
        """Return the transport cost between a (n, f) and b (m, f)."""
        with torch.no_grad():
            apart = torch.cdist(a, b, compute_mode="donot_use_mm_for_euclid_dist")  # (n, m)
            plan = self._plan(apart)
            cost = (plan * apart).sum()
            # Coincident points contribute no gradient.
            pull = plan.div_(apart.clamp_(min=torch.finfo(a.dtype).eps))
            slope_a = pull.sum(dim=1, keepdim=True) * a - pull @ b
            slope_b = pull.sum(dim=0).unsqueeze(1) * b - pull.T @ a
        total: Tensor = cost + _slope_only(a, slope_a) + _slope_only(b, slope_b)
        return total

    def _plan(self, apart: Tensor) -> Tensor:
        """Return the transport plan (n, m), which sums to 1."""
        n, m = apart.shape
        of_a, of_b = apart.new_zeros(n, 1), apart.new_zeros(1, m)  # potentials
        widest = apart.max().double().clamp(min=self.blur)
        size: Any = float(widest) if apart.is_cpu else widest  # reading would wait for a GPU
        for step in range(1, self.steps + 1):
            blur = size * (self.blur / size) ** min(1.0, 1.25 * step / self.steps)
            of_a = -blur * (((of_b - apart) / blur).logsumexp(dim=1, keepdim=True) - math.log(m))
            of_b = -blur * (((of_a - apart) / blur).logsumexp(dim=0, keepdim=True) - math.log(n))
        plan: Tensor = ((of_a + of_b - apart) / blur).exp() / (n * m)
        return plan


def _slope_only(points: Tensor, slope: Tensor) -> Tensor:
    """Return a zero whose gradient with respect to `points` is `slope`."""
    return ((points - points.detach()) * slope).sum()
