"""Placements: which learners compute the same part. Pure functions of (names, copies, key).

Redrawn   anew every step: liars meet everybody in turn, and so are found out. The default
Fixed     the same groups for ever, as in DETOX (Rajput et al. 2019): colluders stay together
Latin     ByzShield (Konstantinidis and Ramamoorthy 2020): any two share one part at most
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from workflow.errors import ConfigError

Groups = tuple[tuple[str, ...], ...]


class Placement(Protocol):
    """A choice of groups."""

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        """A group of copies[i] learners for part i, or of all where there are fewer.

        `names` are sorted; nobody is in a group twice; loads differ by one part at most.
        """
        ...


def shuffled(names: Sequence[str], key: str) -> list[str]:
    """The names in an order drawn from `key`: by blake2b of "key/name", in any language."""
    return sorted(names, key=lambda name: hashlib.blake2b(f"{key}/{name}".encode()).digest())


@dataclass(frozen=True)
class Redrawn:
    """Groups drawn anew every step."""

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        return _split_into_groups(names, copies, key=key)


@dataclass(frozen=True)
class Fixed:
    """Neighbours in the order of names, the same in every step."""

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        return _split_into_groups(names, copies, key=None)


@dataclass(frozen=True)
class Latin:
    """Mutually orthogonal Latin squares: l x l parts for r x l learners, l a prime above r.

    Learner (k, s) has the cells where square k shows the symbol s: (k i + j) mod l = s. Its worth
    is against liars who know the groups; its price are l parts for each learner in each step.
    """

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        r = copies[0] if copies else 0
        side = len(names) // r if r else 0
        prime = side > 1 and all(side % i for i in range(2, side))
        if set(copies) != {r} or len(names) != r * side or not prime or side <= r:
            raise ConfigError(
                f"Latin: wanted r x l learners, r of them for each part, l a prime above r; got "
                f"{len(names)} learners, r {sorted(set(copies))}. With r = 3: 15 or 21 learners."
            )
        if len(copies) != side * side:
            raise ConfigError(f"Latin: wanted {side} x {side} parts, got {len(copies)}.")
        return tuple(
            tuple(names[(k - 1) * side + (k * i + j) % side] for k in range(1, r + 1))
            for i in range(side)
            for j in range(side)
        )


def _split_into_groups(names: Sequence[str], copies: Sequence[int], *, key: str | None) -> Groups:
    """Groups cut from one long row: all names in some order, again and again."""
    groups = []
    row: list[str] = []
    rounds = 0
    for size in copies:
        size = min(size, len(names))
        if len(row) < size:  # who is in the row still comes last in the next round
            order = list(names) if key is None else shuffled(names, f"{key}/{rounds}")
            left = set(row)
            row += [n for n in order if n not in left] + [n for n in order if n in left]
            rounds += 1
        groups.append(tuple(row[:size]))
        del row[:size]
    return tuple(groups)
