"""Choose each member's parameters and seed, and whether it is held out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from workflow.config.loader import Config
from workflow.data.types import Array
from workflow.ingest.ensemble.space import ParameterSpace, grid_values
from workflow.scoring.holdout import holds_out_member

POINTS, SEEDS, PROPOSALS = 0, 1, 3  # independent random streams, beside `holdout.PURPOSE`


@dataclass(frozen=True, kw_only=True)
class MemberSpec:
    """One simulation. `point` is its position in the unit cube of a sampled design."""

    index: int
    parameters: dict[str, Any]
    seed: int
    held_out: bool
    point: Sequence[float] = ()

    @property
    def numbers(self) -> dict[str, float]:
        """The parameters that a model can take as input."""
        return {n: float(v) for n, v in self.parameters.items() if not isinstance(v, str)}


class Design:
    """The members of an ensemble. They depend only on the config."""

    def __init__(self, config: Config) -> None:
        assert config.source.ensemble is not None
        self._ensemble = config.source.ensemble
        self._seed = config.seed
        self.space = ParameterSpace(self._ensemble.parameters)
        self.size = self._ensemble.size
        self._every = config.validation.every
        self._holds_out = self.size > 1 and not config.validation.data

    def rng(self, *purpose: int) -> np.random.Generator:
        """Return a generator that depends only on the run's seed and the purpose."""
        return np.random.default_rng(np.random.SeedSequence(self._seed, spawn_key=purpose))

    def member(self, index: int) -> MemberSpec:
        """Return the member with this index."""
        members = self._ensemble.members
        axes = self.space.axes
        point: list[float] = []
        if isinstance(members, list):
            parameters = dict(members[index])
        elif self._ensemble.files:
            parameters = {}
        elif members is None:
            values = {name: grid_values(axis) for name, axis in axes.items()}
            cell = np.unravel_index(index, [len(v) for v in values.values()])
            parameters = {name: values[name][i] for name, i in zip(axes, cell, strict=True)}
        else:
            point = self._points[index].tolist()
            parameters = self.space.parameters(point)
        return MemberSpec(
            index=index,
            parameters=parameters,
            seed=1 + (int(self.rng(SEEDS).integers(2**31)) + index) % (2**31 - 1),
            held_out=self._is_held_out(index),
            point=point,
        )

    def count_held_out(self) -> int:
        """Return how many members are for validation: one of each whole group, and perhaps one."""
        groups, rest = divmod(self.size, self._every)
        in_rest = sum(map(self._is_held_out, range(self.size - rest, self.size)))
        return groups * self._holds_out + in_rest

    def _is_held_out(self, index: int) -> bool:
        chosen = holds_out_member(index, every=self._every, seed=self._seed, count=self.size)
        return self._holds_out and chosen

    @cached_property
    def _points(self) -> Array:
        if not self.space:
            return np.zeros((self.size, 0))
        from scipy.stats import qmc  # slow to import

        axes = len(self.space)
        rng = self.rng(POINTS)
        if self._ensemble.design == "latin":
            return np.asarray(qmc.LatinHypercube(axes, rng=rng).random(self.size))
        return np.asarray(qmc.Sobol(axes, rng=rng).random_base2((self.size - 1).bit_length()))
