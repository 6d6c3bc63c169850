"""Reducers that say odd things, for tests of who checks them."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

import numpy as np

from tests.support.plugins.voted_reducer import VotedReducer
from workflow.data.types import Array, Update


def middle(offers: Array) -> Array:
    """A rule of somebody's own that needs five offers, and says so in its own way."""
    return np.asarray(np.partition(offers, 3, axis=0)[1:4].mean(axis=0))


class Framer(VotedReducer):
    """The second of them makes the right updates, and says that a learner sent something else."""

    numbers = itertools.count()

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._lies = next(self.numbers) % 3 == 1

    def reduce(self, step: int, *offered: Any) -> tuple[Mapping[str, Any], Update]:
        receipt, update = super().reduce(step, *offered)
        return {**receipt, **({"forged": ["part-0"]} if self._lies and step > 2 else {})}, update
