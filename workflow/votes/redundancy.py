"""Redundancy: how many learners compute a part of the next step, by what was measured so far."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from workflow.errors import ConfigError
from workflow.votes.evidence import Evidence
from workflow.votes.manifest import step_key
from workflow.votes.poll import majority


@runtime_checkable
class Redundancy(Protocol):
    """A choice of r."""

    def copies(self, parts: int, evidence: Evidence, *, step: int, key: str) -> Sequence[int]:
        """r of each part of a step."""
        ...

    def least(self) -> int:
        """So many learners a majority takes."""
        ...


@dataclass(frozen=True, kw_only=True)
class Always:
    """The same r for every part."""

    copies_each: int = 3

    def __post_init__(self) -> None:
        if self.copies_each < 1 or self.copies_each % 2 == 0:
            raise ConfigError(
                f"redundancy: wanted an odd number of learners for each part, got "
                f"{self.copies_each}. An even one costs more and stands no more lies."
            )

    def copies(self, parts: int, evidence: Evidence, *, step: int, key: str) -> Sequence[int]:
        return [self.copies_each] * parts

    def least(self) -> int:
        return majority(self.copies_each)


@dataclass(frozen=True, kw_only=True)
class Adaptive:
    """One learner for a part while all is quiet, but for audits; three or five once it is not.

    A share `audits` of the parts is computed twice, drawn from the step's key. After a disagreement
    every part is computed three times until `calm` steps have passed without one, and five times
    while two learners or more must be at fault. What was not audited is unverified: a lie can get
    into the weights before it is found, after 1 / (audits x share of lies) of its parts on average.
    """

    audits: float = 0.1
    calm: int = 100

    def __post_init__(self) -> None:
        if not 0 < self.audits <= 1 or self.calm < 1:
            raise ConfigError(
                f"Adaptive: wanted 0 < audits <= 1 and calm >= 1, got {self.audits}, {self.calm}."
            )

    def copies(self, parts: int, evidence: Evidence, *, step: int, key: str) -> Sequence[int]:
        if step - max(evidence.pairs.values(), default=-self.calm) < self.calm:
            return [5 if evidence.at_least() > 1 else 3] * parts
        limit = self.audits * 2**128
        return [
            2 if int(step_key(0, part, f"{key}/audit"), 16) < limit else 1 for part in range(parts)
        ]

    def least(self) -> int:
        return majority(3)
