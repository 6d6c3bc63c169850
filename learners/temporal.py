"""From what a box did up to now to how its particles move now: a temporal encoder."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch
from torch import Tensor, nn

from learners.autoencoder import resolve_device
from learners.decoders import Template, perceptron
from learners.distances import CloudDistance, Sliced
from learners.legendre import LegendreMemory
from workflow.errors import ConfigError
from workflow.plugins import MAX_PARTICLES, MAX_REPEATS, MAX_SIZE, at_most


@dataclass(frozen=True, kw_only=True)
class CloudFromHistory:
    """Model plug-in. It is trained on histories (rows, steps, values) that
    `transforms.history:History` makes, of spectra for instance, and on the clouds at their ends.

    After training, `HistoryNetwork.step` follows a stream: of each box it keeps `steps * width`
    numbers, and the clouds are those of the history.
    """

    steps: int  # of a history
    values: int  # of one step
    history: str = "history"
    array: str = "particles"  # (rows, any number of points, features)
    features: int = 6
    width: int = 16  # numbers that are remembered, made of the values
    order: int = 6  # of the polynomials in which each is
    hidden: tuple[int, ...] = (64,)
    points: int = 128
    distance: CloudDistance = field(default_factory=Sliced)
    device: Literal["auto", "cpu", "cuda"] = "auto"

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "steps", "values", "features", "width", "hidden")
        at_most(self, MAX_REPEATS, "order")
        at_most(self, MAX_PARTICLES, "points")
        sizes = (self.steps, self.values, self.features, self.width, self.points, *self.hidden)
        if min(sizes) < 1 or not 1 <= self.order <= self.steps:
            raise ConfigError(
                "CloudFromHistory: wanted sizes of 1 or more and an order of at most the steps, "
                f"got {self}."
            )

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        return {self.history: (self.steps, self.values), self.array: (None, self.features)}

    def build(self) -> HistoryNetwork:
        return HistoryNetwork(self).to(resolve_device(self.device))

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        distance = self.distance(network(arrays[self.history]), arrays[self.array]).mean()
        return {"total": distance, "distance": distance}


class HistoryNetwork(nn.Module):
    """What is remembered of each step, the memory, and clouds made of it."""

    def __init__(self, model: CloudFromHistory) -> None:
        super().__init__()
        self.steps = model.steps
        self.look = nn.Linear(model.values, model.width)
        self.memory = LegendreMemory(order=model.order, window=model.steps)
        widths = [model.width * model.order, *model.hidden]
        self.think = nn.Sequential(perceptron(widths), nn.SiLU())
        self.decoder = Template(
            latent=widths[-1], hidden=(), points=model.points, features=model.features
        )

    def forward(self, history: Tensor) -> Tensor:
        """Clouds (rows, points, features) at the ends of histories (rows, steps, values)."""
        return self.clouds(self.look(history))

    def step(self, seen: Tensor | None, newest: Tensor) -> Tensor:
        """What was seen of the last steps (rows, steps, width), with one more (rows, values) of
        each box; None: this is the first, which stands for those before it, as in a history."""
        now = self.look(newest)[:, None]
        before = now.expand(-1, self.steps, -1) if seen is None else seen
        return torch.cat([before[:, 1:], now], dim=1)

    def clouds(self, seen: Tensor) -> Tensor:
        """Clouds (rows, points, features) of what was seen (rows, steps, width)."""
        cloud: Tensor = self.decoder(self.think(self.memory(seen).flatten(1)))
        return cloud
