"""Redundancy policies: how many learners (r) compute each micro-batch."""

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
    """A policy that chooses the number of learners per micro-batch."""

    def copies(self, parts: int, evidence: Evidence, *, step: int, key: str) -> Sequence[int]:
        """Return the number of learners for each micro-batch of a step.

        Args:
            parts: Number of micro-batches.
            evidence: The disagreements and exclusions so far.
            step: The training step.
            key: A key for random choices, which the learners cannot compute.
        """
        ...

    def least(self) -> int:
        """Return the minimum number of learners needed for a majority."""
        ...


@dataclass(frozen=True, kw_only=True)
class Always:
    """Uses the same redundancy for every micro-batch.

    Attributes:
        copies_each: Learners per micro-batch; a positive odd number.
    """

    copies_each: int = 3

    def __post_init__(self) -> None:
        if self.copies_each < 1 or self.copies_each % 2 == 0:
            raise ConfigError(
                f"redundancy must be a positive odd number (got {self.copies_each}). An even "
                "number costs more without tolerating more Byzantine workers."
            )

    def copies(self, parts: int, evidence: Evidence, *, step: int, key: str) -> Sequence[int]:
        return [self.copies_each] * parts

    def least(self) -> int:
        return majority(self.copies_each)


@dataclass(frozen=True, kw_only=True)
class Adaptive:
    """Uses one learner per micro-batch with random audits, and more after a disagreement.

    After a disagreement, every micro-batch is computed three times, or five times while at least
    two learners must be faulty. Unaudited gradients are unverified, so an attack can reach the
    weights first: a worker that corrupts a fraction p of its gradients is detected after about 1 /
    (audits * p) micro-batches.

    Attributes:
        audits: Fraction of micro-batches computed twice, in (0, 1]. Drawn in secret.
        calm: Steps without a disagreement before returning to audits; at least 1.
    """

    audits: float = 0.1
    calm: int = 100

    def __post_init__(self) -> None:
        if not 0 < self.audits <= 1 or self.calm < 1:
            raise ConfigError(
                "Adaptive: audits must be in (0, 1] and calm must be at least 1 "
                f"(got {self.audits} and {self.calm})."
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
