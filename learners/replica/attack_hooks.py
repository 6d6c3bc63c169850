"""Apply an attack plug-in to what a Byzantine learner reads, computes with and returns."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Protocol

import numpy as np
from torch import nn

from learners.state.snapshots import copy_weights, with_weights
from workflow.data.abilities.model_abilities import supports
from workflow.data.protocols import Attack
from workflow.data.types import Array


class AltersData(Protocol):
    """An attack that changes a micro-batch before its gradient is computed."""

    def misread(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]: ...


class AltersWeights(Protocol):
    """An attack that computes gradients with other weights than the learner's."""

    def weights(self, weights: Mapping[str, Array], *, step: int) -> Mapping[str, Array]: ...


class ForgesDigests(Protocol):
    """An attack that may report the digest of the honest gradient with another one."""

    @property
    def forges(self) -> bool: ...


class AttackHooks:
    """One learner's attack, whose random draws depend on the seed, the learner and the step.

    Attributes:
        forges: Whether the learner reports the digest of the gradient before the attack.
    """

    def __init__(self, attack: Attack, *, seed: int, learner: str) -> None:
        self._attack = attack
        self._entropy = [seed, zlib.crc32(learner.encode())]
        self._data = attack if supports(attack, AltersData) else None
        self._weights = attack if supports(attack, AltersWeights) else None
        self.forges = supports(attack, ForgesDigests) and bool(attack.forges)

    def arrays(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return the arrays to compute with; the same object if they are unchanged."""
        return arrays if self._data is None else self._data.misread(arrays)

    def network(self, network: nn.Module, step: int) -> nn.Module:
        """Return the network to compute with; the same object if it is unchanged."""
        if self._weights is None:
            return network
        return with_weights(network, self._weights.weights(copy_weights(network), step=step))

    def gradient(self, values: Array, step: int) -> Array:
        """Return the float32 values to send in place of a flat gradient (size,)."""
        rng = np.random.default_rng(np.random.SeedSequence([*self._entropy, step]))
        return np.asarray(self._attack(values, step=step, rng=rng), dtype=np.float32)
