"""Placements: pure functions that choose which learners compute the same micro-batch.

Redrawn   new groups at every step, which exposes Byzantine workers over time (default)
Fixed     constant groups, as in DETOX (Rajput et al. 2019); colluders stay together
Latin     ByzShield (Konstantinidis and Ramamoorthy 2020); any two learners share at most
          one micro-batch
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from workflow.errors import ConfigError

Groups = tuple[tuple[str, ...], ...]


class Placement(Protocol):
    """A strategy for forming voting groups."""

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        """Assign a group of distinct learners to each micro-batch.

        Args:
            names: The available learners, sorted.
            copies: The group size for each micro-batch, to be capped at `len(names)`.
            key: The step's public key, the only permitted source of randomness.

        Returns:
            One group per micro-batch. The learners' loads differ by at most one micro-batch.
        """
        ...


def shuffled(names: Sequence[str], key: str) -> list[str]:
    """Shuffle names portably, by sorting on the BLAKE2b hash of "key/name"."""
    return sorted(names, key=lambda name: hashlib.blake2b(f"{key}/{name}".encode()).digest())


@dataclass(frozen=True)
class Redrawn:
    """Draws new random groups at every step."""

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        return _split_into_groups(names, copies, key=key)


@dataclass(frozen=True)
class Fixed:
    """Groups consecutive learners in name order, identically at every step."""

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        return _split_into_groups(names, copies, key=None)


@dataclass(frozen=True)
class Latin:
    """Forms groups from mutually orthogonal Latin squares.

    Requires r x l learners and l x l micro-batches, where l is a prime greater than r; otherwise
    `groups` raises ConfigError. Learner (k, s) computes the cells (i, j) with (k i + j) mod l = s.
    This resists attackers that know the groups, but costs l micro-batches per learner and step.
    """

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        r = copies[0] if copies else 0
        side = len(names) // r if r else 0
        prime = side > 1 and all(side % i for i in range(2, side))
        if set(copies) != {r} or len(names) != r * side or not prime or side <= r:
            raise ConfigError(
                "Latin needs r x l learners, where r is the redundancy of every micro-batch and l "
                f"is a prime greater than r (got {len(names)} learners, r {sorted(set(copies))}). "
                "For r = 3, use 15 or 21 learners."
            )
        if len(copies) != side * side:
            raise ConfigError(
                f"Latin needs {side} x {side} micro-batches (got {len(copies)}). "
                "Change replay.micro_batches."
            )
        return tuple(
            tuple(names[(k - 1) * side + (k * i + j) % side] for k in range(1, r + 1))
            for i in range(side)
            for j in range(side)
        )


def _split_into_groups(names: Sequence[str], copies: Sequence[int], *, key: str | None) -> Groups:
    """Cut consecutive groups from a queue that is refilled with permutations of the names."""
    groups = []
    queue: list[str] = []
    rounds = 0
    for size in copies:
        size = min(size, len(names))
        if len(queue) < size:  # names still queued go last, to avoid duplicates in a group
            order = list(names) if key is None else shuffled(names, f"{key}/{rounds}")
            left = set(queue)
            queue += [n for n in order if n not in left] + [n for n in order if n in left]
            rounds += 1
        groups.append(tuple(queue[:size]))
        del queue[:size]
    return tuple(groups)
