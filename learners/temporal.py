"""A temporal encoder that predicts a box's current particles from its recent history."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import torch
from torch import Tensor, nn

from learners.autoencoder import resolve_device
from learners.components.decoders import Template, perceptron
from learners.components.distances import CloudDistance, Sliced
from learners.components.legendre import LegendreMemory
from learners.components.score_units import convert, in_score_units
from workflow.data.plugins import MAX_PARTICLES, MAX_REPEATS, MAX_SIZE, at_most
from workflow.errors import ConfigError
from workflow.scoring.score_units import Units


@dataclass(frozen=True, kw_only=True)
class CloudFromHistory:
    """Model plug-in that predicts the particle cloud at the end of a history.

    Histories, of spectra for example, come from `transforms.history:History`. After training,
    the network's `step` gives the same clouds incrementally, keeping `steps * width` values per
    box.

    Attributes:
        steps: Length of a history.
        values: Values per step.
        history: Name of the input array, (batch, steps, values).
        array: Name of the target array, (batch, any number of points, features).
        features: Columns per point.
        width: Size of each step's embedding.
        order: Legendre coefficients per embedding dimension, at most `steps`.
        hidden: Layer widths between the memory and the decoder.
        points: Points per decoded cloud.
        distance: Reconstruction loss.
        device: Device to train on; "auto" uses CUDA if available.
    """

    steps: int
    values: int
    history: str = "history"
    array: str = "particles"
    features: int = 6
    width: int = 16
    order: int = 6
    hidden: tuple[int, ...] = (64,)
    points: int = 128
    distance: CloudDistance = field(default_factory=Sliced)
    device: Literal["auto", "cpu", "cuda"] = "auto"

    gradients_only: ClassVar[bool] = True

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "steps", "values", "features", "width", "hidden")
        at_most(self, MAX_REPEATS, "order")
        at_most(self, MAX_PARTICLES, "points")
        sizes = (self.steps, self.values, self.features, self.width, self.points, *self.hidden)
        if min(sizes) < 1 or not 1 <= self.order <= self.steps:
            raise ConfigError(
                f"CloudFromHistory requires all sizes >= 1 and 1 <= order <= steps, got {self}."
            )

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        return {self.history: (self.steps, self.values), self.array: (None, self.features)}

    def build(self) -> HistoryNetwork:
        return HistoryNetwork(self).to(resolve_device(self.device))

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        clouds = network(arrays[self.history]), arrays[self.array]

        def terms_in(units: Units) -> dict[str, Tensor]:
            distance = self.distance(*(convert(units, self.array, c) for c in clouds)).mean()
            return {"total": distance, "distance": distance}

        return in_score_units(terms_in)

    @property
    def cloud(self) -> str:
        return self.array

    @property
    def inputs(self) -> tuple[str, ...]:
        return (self.history,)

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Predict the normalised clouds (batch, points, features) from the histories alone."""
        return {self.array: network(arrays[self.history])}


class HistoryNetwork(nn.Module):
    """A per-step embedding, a Legendre memory and a cloud decoder."""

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
        """Predict clouds (batch, points, features) from histories (batch, steps, values)."""
        return self.clouds(self.look(history))

    def step(self, seen: Tensor | None, newest: Tensor) -> Tensor:
        """Append one step to the window of embeddings and return the new window.

        Args:
            seen: Previous window (batch, steps, width). With None, the window is padded with the
                first step, as in `History`.
            newest: Latest values of each box, (batch, values).
        """
        now = self.look(newest)[:, None]
        before = now.expand(-1, self.steps, -1) if seen is None else seen
        return torch.cat([before[:, 1:], now], dim=1)

    def clouds(self, seen: Tensor) -> Tensor:
        """Decode embeddings (batch, steps, width) into clouds (batch, points, features)."""
        cloud: Tensor = self.decoder(self.think(self.memory(seen).flatten(1)))
        return cloud
