"""Train a model to tolerate skipped blocks; see `learners.inference.blocks`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from learners.inference.blocks import (
    every_kth,
    find_blocks,
    skipping,
)
from learners.networks import loss_terms
from learners.protocols import Model
from workflow.data.abilities.model_abilities import wants_context
from workflow.errors import ConfigError

FOUND = "billow_blocks"  # attribute of a network in training that caches its blocks


@dataclass(frozen=True, kw_only=True)
class StochasticSkipping:
    """Model plug-in that trains another model to tolerate skipped blocks.

    Validation and inference use all blocks. The weights keep their names.

    Attributes:
        model: The model to train. Its network needs at least two residual blocks.
        rate: Probability that a micro-batch skips a block. The first block is never skipped.
    """

    model: Model
    rate: float = 0.25

    def __post_init__(self) -> None:
        if not 0 <= self.rate < 1:
            raise ConfigError(f"StochasticSkipping requires 0 <= rate < 1, got {self.rate}.")

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name in ("model", "gradients_only"):
            raise AttributeError(name)
        return getattr(self.model, name)

    def needs(self) -> Mapping[str, tuple[int | None, ...] | None]:
        return self.model.needs()

    @property
    def needs_context(self) -> bool:
        return wants_context(self.model)

    def build(self) -> nn.Module:
        return self.model.build()

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> Any:
        if generator is None or not self.rate:
            return loss_terms(self.model, network, arrays, generator)
        if FOUND not in vars(network):
            copies = {name: array.clone() for name, array in arrays.items()}
            found = find_blocks(network, lambda: loss_terms(self.model, network, copies))
            every_kth(found, 2)  # refuses a network with nothing to skip
            vars(network)[FOUND] = list(found.items())[1:]
        blocks = vars(network)[FOUND]
        draws = torch.rand(len(blocks), generator=generator, device=generator.device).tolist()
        chosen = dict(block for block, draw in zip(blocks, draws, strict=True) if draw < self.rate)
        with skipping(network, chosen):
            return loss_terms(self.model, network, arrays, generator)
