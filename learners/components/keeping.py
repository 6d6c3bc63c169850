"""Make the prediction of a step keep its `Constraints`. Fields are (batch, channels, *grid)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import torch
from torch import Tensor

from workflow.data.constraints import Bounds, Constraints, Sums
from workflow.data.scaling import Scaling, ScalingSpec, constant_like
from workflow.errors import ConfigError


def spatial_mean(fields: Tensor, valid: Tensor | None) -> Tensor:
    """Return the mean of each sample and channel, shaped to broadcast with the fields."""
    axes = tuple(range(2, fields.ndim))
    if valid is None:
        return fields.mean(axes, keepdim=True)
    weights = valid.to(fields.dtype)
    cells = weights.sum(axes, keepdim=True).clamp(min=1)
    return (fields * weights).sum(axes, keepdim=True) / cells


@dataclass(frozen=True, kw_only=True)
class Keeping:
    """The settings of `Supervised` that constrain a step."""

    bounds: Bounds = ()
    sums: Sums = ()
    conserved: Sequence[int] = ()
    scaling: ScalingSpec = ()
    _by_channels: dict[int, Constraints] = field(default_factory=dict, init=False, compare=False)

    @cached_property
    def in_cells(self) -> Keeping:
        """The constraints that each cell keeps by itself."""
        return replace(self, conserved=())

    @cached_property
    def needs_units(self) -> bool:
        """Whether the correction is more than one shift of a channel, which suits any units."""
        powers = Scaling.of(self.scaling, max(self.conserved, default=-1) + 1).law.power
        return bool(self.bounds or self.sums or (powers[[*self.conserved]] < 1).any())

    @property
    def corrects_in_units(self) -> bool:
        """Whether a sum or an integral is among what needs them."""
        return self.needs_units and bool(self.sums or self.conserved)

    def constraints(self, channels: int) -> Constraints:
        if channels not in self._by_channels:
            self._by_channels[channels] = Constraints(
                channels,
                bounds=self.bounds,
                sums=self.sums,
                conserved=self.conserved,
                scaling=self.scaling,
            )
        return self._by_channels[channels]

    def allowed(self, change: Tensor, start: Tensor, weights: Tensor | None) -> Tensor:
        """Return the nearest normalised change that keeps all constraints.

        The gradient passes the bounds and the correction unchanged. A network so learns to leave
        a bound again, and is not thrown off by the steep correction of a small value.
        """
        if not self.needs_units:
            return self._shifted(change, weights)
        constraints = self.constraints(int(change.shape[1]))
        scaling = constraints.scaling
        before = start.detach().flatten(2).double()
        low, high = constant_like(constraints.normalised_ends, before)
        values = torch.minimum(torch.maximum(before + change.detach().flatten(2), low), high)
        if constraints.corrects:
            physical = scaling.denormalise(values), scaling.denormalise(before)
            values = scaling.normalise(constraints.corrected(*physical, _flat(weights)))
        return (values - before).to(change.dtype).reshape_as(change) + (change - change.detach())

    def _shifted(self, change: Tensor, weights: Tensor | None) -> Tensor:
        """Without bounds and sums, all cells are equally mobile."""
        if not self.conserved:
            return change
        channels = int(change.shape[1])
        if max(self.conserved) >= channels:
            raise ConfigError(
                f"learners.model.conserved names channel {max(self.conserved)}, but the target "
                f"has only {channels}. They count from 0."
            )
        means = spatial_mean(change, weights)
        excess = [means[:, i] * float(i in self.conserved) for i in range(channels)]
        return change - torch.stack(excess, dim=1)


def _flat(weights: Tensor | None) -> Tensor | None:
    return None if weights is None else weights.flatten(2).double()
