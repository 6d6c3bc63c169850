"""Lies of those who see every honest offer and know the rule: the worst case, for experiments."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from statistics import NormalDist

import numpy as np

from workflow.errors import ConfigError, DataError
from workflow.protocols import Attack, Collusion, Rule
from workflow.types import Array


@dataclass(frozen=True, kw_only=True)
class ALittleIsEnough:
    """The honest mean less `z` standard deviations in every coordinate (ALIE).

    (Baruch et al. 2019, arXiv 1902.06156.) Without a z, the largest with which enough honest offers
    are expected to lie farther out, so that those and the liars are a majority.
    """

    z: float | None = None

    def lie(self, honest: Array, *, liars: int, rule: Rule) -> Array:
        z = largest_z(len(honest), liars) if self.z is None else self.z
        return np.asarray(_mean(honest) - z * _spread(honest), dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class InnerProduct:
    """The honest mean the other way, `scale` times as long: the update's product with it falls.

    (Xie et al. 2020, arXiv 1903.03936: a small scale passes for honest, above 1 it is a shout.)
    """

    scale: float = 0.1

    def lie(self, honest: Array, *, liars: int, rule: Rule) -> Array:
        return np.asarray(-self.scale * _mean(honest), dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class Mimic:
    """What one of the honest sends, who so counts several times. (Karimireddy et al. 2022.)"""

    whom: int = 0

    def lie(self, honest: Array, *, liars: int, rule: Rule) -> Array:
        return np.array(honest[self.whom % len(honest)], dtype=np.float32)


class AttackDirection(Enum):
    """The way from the honest mean that a lie takes."""

    SPREAD = "spread"  # as ALittleIsEnough
    MEAN = "mean"  # as InnerProduct


@dataclass(frozen=True, kw_only=True)
class Worst:
    """As far along one way as moves the update of this very rule most.

    (Shejwalkar and Houmansadr 2021, NDSS.) The length is doubled while that does more harm, then
    varied in ever smaller steps; `tries` updates in all.
    """

    away: AttackDirection
    tries: int = 20

    def __post_init__(self) -> None:
        if self.tries < 1:
            raise ConfigError(f"Worst: wanted 1 try or more, got {self.tries}.")

    def lie(self, honest: Array, *, liars: int, rule: Rule) -> Array:
        mean = _mean(honest)
        way = _spread(honest) if self.away is AttackDirection.SPREAD else mean

        def at(length: float) -> Array:
            return np.asarray(mean - length * way, dtype=np.float32)

        def harm(length: float) -> float:
            update = rule(_with_byzantine(honest, at(length), liars))
            return float(np.linalg.norm(update - mean))

        return at(most_harmful_scale(harm, tries=self.tries))


def apply_attack(
    attack: Attack | Collusion,
    honest: Array,
    *,
    liars: int,
    rule: Rule,
    step: int,
    rng: np.random.Generator,
) -> Array:
    """Offers (h + liars, d) of a step: the honest ones, then the lies.

    A liar who knows only its own gradient distorts one of the honest ones.
    """
    if callable(attack):
        own = [honest[i % len(honest)] for i in range(liars)]
        return np.stack([*honest, *(attack(values, step=step, rng=rng) for values in own)])
    return _with_byzantine(honest, attack.lie(honest, liars=liars, rule=rule), liars)


def largest_z(honest: int, liars: int) -> float:
    """Standard deviations that ALittleIsEnough can go unseen; DataError if liars are a majority."""
    supporters = (honest + liars) // 2 + 1 - liars
    if supporters < 1:
        raise DataError(
            f"ALittleIsEnough: wanted fewer liars than honest, got {liars} beside {honest}. "
            "A majority need not hide; give a z."
        )
    return NormalDist().inv_cdf((honest - supporters) / honest) if supporters < honest else 0.0


def most_harmful_scale(harm: Callable[[float], float], *, tries: int) -> float:
    """The length > 0 of the greatest harm, among so many that are tried."""
    best, most, factor = 1.0, harm(1.0), 2.0
    for _ in range(tries - 1):
        length = best * factor
        if (found := harm(length)) > most:
            best, most = length, found
        else:  # back from there, then in smaller steps
            factor = 1 / factor if factor > 1 else factor**-0.5
    return best


def _with_byzantine(honest: Array, lie: Array, liars: int) -> Array:
    return np.concatenate([honest, np.repeat(lie[None], liars, axis=0)])


def _mean(honest: Array) -> Array:
    return np.asarray(honest.mean(axis=0, dtype=np.float64))


def _spread(honest: Array) -> Array:
    return np.asarray(honest.std(axis=0, dtype=np.float64))
