"""Worst-case attacks by colluding workers that know every honest gradient and the rule.

Each `lie` method takes the honest gradients (h, d) and returns the gradient (d,) that all Byzantine
workers send.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from statistics import NormalDist

import numpy as np

from workflow.data.protocols import Attack, Collusion, Rule
from workflow.data.types import Array
from workflow.errors import ConfigError, DataError


@dataclass(frozen=True, kw_only=True)
class ALittleIsEnough:
    """Send the honest mean minus `z` standard deviations in every coordinate (ALIE).

    By default, `z` is the largest value for which the Byzantine workers and the honest gradients
    expected to be farther out form a majority (Baruch et al. 2019, arXiv 1902.06156).
    """

    z: float | None = None

    def lie(self, honest: Array, *, max_byzantine: int, rule: Rule) -> Array:
        z = largest_z(len(honest), max_byzantine) if self.z is None else self.z
        return np.asarray(_mean(honest) - z * _spread(honest), dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class InnerProduct:
    """Send `-scale` times the honest mean, to lower the update's inner product with it.

    A small scale looks honest; one above 1 stands out (Xie et al. 2020, arXiv 1903.03936).
    """

    scale: float = 0.1

    def lie(self, honest: Array, *, max_byzantine: int, rule: Rule) -> Array:
        return np.asarray(-self.scale * _mean(honest), dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class Mimic:
    """Copy honest gradient number `whom` to overweight it (Karimireddy et al. 2022)."""

    whom: int = 0

    def lie(self, honest: Array, *, max_byzantine: int, rule: Rule) -> Array:
        return np.array(honest[self.whom % len(honest)], dtype=np.float32)


class AttackDirection(Enum):
    """The direction in which an attack deviates from the honest mean."""

    SPREAD = "spread"  # as ALittleIsEnough
    MEAN = "mean"  # as InnerProduct


@dataclass(frozen=True, kw_only=True)
class Worst:
    """Search along one direction for the gradient that moves this rule's update the most.

    The scale is doubled while the error grows, then refined in shrinking steps (Shejwalkar and
    Houmansadr 2021, NDSS).

    Attributes:
        away: Search direction.
        tries: Total number of rule evaluations.
    """

    away: AttackDirection
    tries: int = 20

    def __post_init__(self) -> None:
        if self.tries < 1:
            raise ConfigError(f"Worst.tries must be at least 1, got {self.tries}.")

    def lie(self, honest: Array, *, max_byzantine: int, rule: Rule) -> Array:
        mean = _mean(honest)
        way = _spread(honest) if self.away is AttackDirection.SPREAD else mean

        def at(length: float) -> Array:
            return np.asarray(mean - length * way, dtype=np.float32)

        def harm(length: float) -> float:
            update = rule(_with_byzantine(honest, at(length), max_byzantine))
            return float(np.linalg.norm(update - mean))

        return at(most_harmful_scale(harm, tries=self.tries))


def apply_attack(
    attack: Attack | Collusion,
    honest: Array,
    *,
    max_byzantine: int,
    rule: Rule,
    step: int,
    rng: np.random.Generator,
) -> Array:
    """Return the honest gradients (h, d) followed by f = `max_byzantine` others, (h + f, d).

    With a non-colluding attack, each Byzantine worker distorts one of the honest gradients.
    """
    if callable(attack):
        own = [honest[i % len(honest)] for i in range(max_byzantine)]
        return np.stack([*honest, *(attack(values, step=step, rng=rng) for values in own)])
    gradient = attack.lie(honest, rule=rule, max_byzantine=max_byzantine)
    return _with_byzantine(honest, gradient, max_byzantine)


def largest_z(honest: int, max_byzantine: int) -> float:
    """Return the largest undetected deviation for ALIE, in standard deviations.

    Raises:
        DataError: Byzantine workers are the majority.
    """
    supporters = (honest + max_byzantine) // 2 + 1 - max_byzantine
    if supporters < 1:
        raise DataError(
            "ALittleIsEnough cannot derive z when Byzantine workers are the majority "
            f"({max_byzantine} Byzantine, {honest} honest). Set z explicitly."
        )
    return NormalDist().inv_cdf((honest - supporters) / honest) if supporters < honest else 0.0


def most_harmful_scale(harm: Callable[[float], float], *, tries: int) -> float:
    """Return the positive scale with the greatest `harm` found in `tries` evaluations."""
    best, most, factor = 1.0, harm(1.0), 2.0
    for _ in range(tries - 1):
        length = best * factor
        if (found := harm(length)) > most:
            best, most = length, found
        else:  # reverse direction, then shrink the step
            factor = 1 / factor if factor > 1 else factor**-0.5
    return best


def _with_byzantine(honest: Array, lie: Array, max_byzantine: int) -> Array:
    return np.concatenate([honest, np.repeat(lie[None], max_byzantine, axis=0)])


def _mean(honest: Array) -> Array:
    return np.asarray(honest.mean(axis=0, dtype=np.float64))


def _spread(honest: Array) -> Array:
    return np.asarray(honest.std(axis=0, dtype=np.float64))
