"""Models and optimizers as somebody may bring them, for tests."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from learners.optimizers import SGD


class Waves(nn.Module):
    """Random constants, a frozen layer, dropout."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.register_buffer("waves", torch.randn(6, width), persistent=False)
        self.frozen = nn.Linear(width, width).requires_grad_(False)
        self.dropout = nn.Dropout(0.5)
        self.last = nn.Linear(width, 6)

    def forward(self, particles: Tensor) -> Tensor:
        found: Tensor = self.last(self.dropout(torch.tanh(self.frozen(particles @ self.waves))))
        return found


@dataclass(frozen=True, kw_only=True)
class Own:
    """Finds particles again in their own waves."""

    width: int = 8
    device: str = "auto"

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        return {"particles": (None, 6)}

    def build(self) -> nn.Module:
        return Waves(self.width)

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        particles = arrays["particles"]
        return {"total": (network(particles) - particles).square().mean()}


class Halving(torch.optim.SGD):
    """The learning rate is halved in every training step."""

    def at(self, step: int) -> None:
        self.now = step

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["lr"] = 0.5**self.now
        return super().step(closure)


@dataclass(frozen=True, kw_only=True)
class Scheduled(SGD):
    """An optimizer with a schedule."""

    def build(self, parameters: Mapping[str, nn.Parameter]) -> Any:
        return Halving(parameters.values(), lr=1.0)
