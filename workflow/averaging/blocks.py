"""Blocks: consecutive training steps that the learners run without the driver.

A block is a transaction. Each learner saves its state, runs the steps and reports digests of what
it saw. The driver commits the block if all reports agree, and otherwise has it rolled back.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from workflow.types import Array

NOT_FINITE = "a gradient is not finite"  # why a block without `Block.screen` may fail


class Contribution(NamedTuple):
    """One gradient of a step."""

    name: str  # the learner that it is credited to or, with voting, its micro-batch
    part: int  # index of the micro-batch
    ranks: tuple[int, ...]  # the learners that compute it; the first one sends it


class Claim(NamedTuple):
    """Identifies a chunk that several learners hash, and the rank that sent it."""

    step: int
    is_update: bool  # otherwise a gradient
    part: int
    first: int  # index of its first value
    sender: int


@dataclass(frozen=True, kw_only=True)
class Block:
    """The work that all learners of a group receive.

    Attributes:
        number: Distinguishes this attempt from all others.
        steps: The gradients of each step, in the order in which they are aggregated.
        aggregators: The ranks that aggregate chunks.
        replicas: How many of them aggregate each chunk. The first sends its result and the others
            keep their own, so a wrong result shows in the digests unless all of them lie.
        timeout_s: How long to wait for a peer.
        screen: Agree in each step on the gradients that are not finite, and leave them out. This
            costs one more exchange. Without it, such a gradient fails the block.
        quorum: The block fails if fewer gradients than this are left.
    """

    number: int
    steps: Mapping[int, Sequence[Contribution]]
    aggregators: tuple[int, ...]
    replicas: int
    timeout_s: float
    screen: bool = False
    quorum: int = 1


@dataclass(kw_only=True)
class StepReport:
    """One learner's metrics of one step.

    Attributes:
        losses: Loss terms and seconds of each gradient that it computed, by name.
        rejected: The names of the gradients that were left out because they are not finite.
        gram: Inner products (k + 1, k + 1) of the other gradients and the update, over the chunks
            that it sent. None if no learner sees the individual gradients.
        norms: Otherwise, the norms of its own gradients by name.
        norm: Otherwise, the norm of the update.
        density: Fraction of each gradient that compression kept.
        lr: The learning rate, if known.
        busy_s: Time spent on exchange and aggregation.
        ended_s: Time from the start of the block to the end of the step.
    """

    losses: dict[str, tuple[dict[str, float], float]] = field(default_factory=dict)
    rejected: tuple[str, ...] = ()
    gram: Array | None = None
    norms: dict[str, float] = field(default_factory=dict)
    norm: float = 0.0
    density: dict[str, float] = field(default_factory=dict)
    lr: float | None = None
    busy_s: float = 0.0
    ended_s: float = 0.0


@dataclass(frozen=True, kw_only=True)
class BlockReport:
    """One learner's result of a block."""

    steps: Sequence[StepReport]
    weights: str  # digest after the last step
    claims: Mapping[Claim, str]
    sent_bytes: int
    total_s: float
    overhead_s: float  # for saving the state and hashing the weights
    events: Sequence[tuple[str, Mapping[str, Any]]]


class Failure(NamedTuple):
    """Why a learner gave up."""

    why: str
    timeout: bool = False


def first_dispute(reports: Mapping[int, BlockReport]) -> tuple[Claim, dict[int, str]] | None:
    """Return the earliest chunk on which learners differ, and its digests by rank."""
    seen: dict[Claim, dict[int, str]] = defaultdict(dict)
    for rank, report in reports.items():
        for claim, digest in report.claims.items():
            seen[claim][rank] = digest
    first = min((claim for claim, by in seen.items() if len(set(by.values())) > 1), default=None)
    return None if first is None else (first, seen[first])
