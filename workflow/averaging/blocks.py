"""Blocks: consecutive training steps that the ranks of a group run without the driver.

A rank is a learner, or a reducer, which computes no gradient. It applies an update only once that
is complete, checked and, if any rank is distrusted, confirmed by all. After a fault the ranks
therefore differ by at most one step, and the driver commits the steps that they finished.
"""

from __future__ import annotations

import enum
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby
from typing import Any, NamedTuple

from workflow.averaging.plans import Replica
from workflow.averaging.schemes import Capabilities
from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.system.device_errors import is_device_error

SAME_WITHIN = 2.0  # a factor between two norms of one gradient, which other kernels cannot reach
OVERFLOW = 1e18  # a norm whose square may not be finite in float32


class GradientShape(NamedTuple):
    """The layout of a flat gradient."""

    size: int
    parameters: int  # the leading values, which are derivatives
    buffers: int  # the last values, which are changes of buffers
    buckets: tuple[tuple[int, int], ...] = ()  # ranges of the derivatives, as they are completed


class RankDescription(NamedTuple):
    """What a rank tells the driver before a group is formed."""

    capabilities: Capabilities
    shape: GradientShape | None  # None for a reducer
    environment: str = ""  # a fingerprint of all that can change a learner's rounding


class Contribution(NamedTuple):
    """One gradient of a step."""

    name: str  # the learner that it is credited to or, with voting, its micro-batch
    part: int  # index of the micro-batch
    ranks: tuple[int, ...]  # the ranks that compute it; the first one sends it
    digest: str = ""  # if it won a vote: the ranks load it instead, and check this digest
    auditors: tuple[int, ...] = ()  # they compute it only to compare, hidden from other ranks


class ClaimKind(enum.Enum):
    """What is hashed, in the order in which the values arise in a step."""

    GRADIENT = enum.auto()
    GRAM = enum.auto()  # the inner products within a chunk
    GRAM_SUM = enum.auto()  # a piece of their sum, or checksums of its terms
    FINDINGS = enum.auto()  # the gradients that an aggregator called unusable
    UPDATE = enum.auto()
    VERDICT = enum.auto()  # whether an aggregator accepts that, given its own result
    SUMMARY = enum.auto()  # of the values that all ranks must have alike
    OBJECTION = enum.auto()  # whether any check of a rank has failed


class Claim(NamedTuple):
    """Identifies values that several ranks hash."""

    kind: ClaimKind
    owners: tuple[int, ...]  # the ranks that aggregate these values
    position: int = 0  # of a gradient among those of its step, or of a part of the inner products


class Summand(NamedTuple):
    """Gradients that one rank adds up, and compresses, before a scheduled all-reduce."""

    name: str
    key: str  # of its compression state
    rank: int
    inputs: Sequence[Contribution]


@dataclass(frozen=True, kw_only=True)
class Checks:
    """What the ranks check in each step; see `learners.peers.step_checks`.

    Attributes:
        weights: Whether the learners' weights must be equal.
        first_weights: Whether they also report the checksum with which they begin the block. The
            collective mean then compares the weights in each step, and not only in the first.
        gradients: Whether a gradient is suspect if it is not finite, or far larger than its peers.
        usual_norm: That of the last step's gradients, for a step that one learner computes alone.
        cleared: By (step, micro-batch), the norm that is known to follow from the data.
        accepted_norm: No gradient up to this norm is suspect.
        accepts_nan: Nor is NaN.
    """

    weights: bool = False
    first_weights: bool = False
    gradients: bool = False
    usual_norm: float = 0.0
    cleared: Mapping[tuple[int, int], float] = field(default_factory=dict)
    accepted_norm: float = 0.0
    accepts_nan: bool = False

    def expects_nan(self, step: int, part: int) -> bool:
        """Return whether the data is known to give this micro-batch, or many, such a gradient."""
        return self.accepts_nan or not math.isfinite(self.cleared.get((step, part), 0.0))


class Objection(NamedTuple):
    """Why the ranks ended a block before the update of a step."""

    checksums: tuple[float, ...] = ()  # of the weights by rank, if they differ; 0 for a reducer
    norms: tuple[tuple[int, float], ...] = ()  # of the suspect gradients, with their positions


def momentum_key(learner: str) -> str:
    """Return the key of a learner's momentum in the carried state."""
    return f"momentum/{learner}"


def explains(known: float, norm: float) -> bool:
    """Return whether a norm is at most about as large as a known one. NaN counts as the largest."""
    known, norm = (value if value < OVERFLOW else OVERFLOW for value in (known, norm))
    return norm <= SAME_WITHIN * known


def checked_norm(loss: float, square: float) -> float:
    """Return a gradient's norm from its square, or NaN if that or the loss is not a number."""
    return math.sqrt(square) if math.isfinite(loss) and square >= 0 else math.nan


@dataclass(frozen=True, kw_only=True)
class Block:
    """The work that all ranks of a group receive.

    Attributes:
        number: Distinguishes this attempt from all others.
        steps: The gradients of each step, in the order in which they are aggregated.
        aggregators: The ranks that aggregate chunks.
        replicas: How many of them aggregate each chunk. The first sends its result and the others
            check it, so a wrong result shows in the digests unless all of them are faulty.
        timeout_s: How long to wait for a peer.
        idle_timeout_s: The same for ranks that compute no gradient, if it is longer.
        quorum: A step with fewer finite gradients is skipped, which ends the block.
        unverified: The gradients of a vote that too few learners computed.
        rule: Replaces the configured rule, if that does not tolerate so many faults.
        reducers: The configured number of reducers that share the work, or 0.
        chunk_owners: The aggregators of each chunk, if a `reducer.use` class needs fixed chunks.
        shards: The number of optimizer shards, or 0 if each learner runs the whole optimizer.
        atomic: The block changes state that only one rank holds, so a fault undoes all its steps.
        hashed: Whether the learners report a digest of their weights at the end.
        checks: What they check in each step.
        traced: Whether no value is relayed, and the ranks hash all that they have sent and received
            if they disagree. That locates a dispute.
        disputes: Pairs of ranks that ignore each other's digests.
        rate_factors: For each step of a cooldown, the factor on its learning rate.
        queued: It was sent during the previous block. Only a rank that finished that one runs it.
    """

    number: int
    steps: Mapping[int, Sequence[Contribution]]
    aggregators: tuple[int, ...]
    replicas: int
    timeout_s: float
    idle_timeout_s: float = 0.0
    quorum: int = 1
    unverified: tuple[str, ...] = ()
    rule: Rule | None = None
    reducers: int = 0
    chunk_owners: tuple[tuple[int, ...], ...] = ()
    shards: int = 0
    atomic: bool = False
    hashed: bool = True
    checks: Checks = field(default_factory=Checks)
    traced: bool = False
    disputes: tuple[tuple[int, int], ...] = ()
    rate_factors: Mapping[int, float] = field(default_factory=dict)
    queued: bool = False

    @cached_property
    def _audited(self) -> bool:
        distinct = (inputs for inputs, _ in groupby(self.steps.values()))
        return any(gradient.auditors for inputs in distinct for gradient in inputs)

    def as_seen_by(self, rank: int) -> Block:
        """Return the block without the audits that other ranks carry out."""
        if not self._audited:
            return self
        steps = {
            step: [c._replace(auditors=(rank,) if rank in c.auditors else ()) for c in inputs]
            for step, inputs in self.steps.items()
        }
        return replace(self, steps=steps)

    def owner(self, shard: int) -> int:
        """Return the rank that holds an optimizer shard, or a reducer's share of the gradients."""
        return self.aggregators[shard % len(self.aggregators)]

    def summands(
        self, inputs: Sequence[Contribution], replicas: Sequence[Replica] = ()
    ) -> list[Summand]:
        """Group a step's gradients: by reducer if there are any, otherwise each by itself.

        With `replicas`, each of these groups of reducers adds up all gradients.
        """
        if not self.reducers:
            return [Summand(c.name, f"compression/{c.part}", c.ranks[0], [c]) for c in inputs]
        names = sorted(contribution.name for contribution in inputs)
        shares: dict[int, list[Contribution]] = defaultdict(list)
        for contribution in inputs:
            shares[names.index(contribution.name) % self.reducers].append(contribution)
        groups = [replica.ranks for replica in replicas] or [self.aggregators]
        return [
            Summand(f"share-{i}", f"compression/{i}", ranks[i % len(ranks)], share)
            for ranks in groups
            for i, share in sorted(shares.items())
        ]


@dataclass(frozen=True, kw_only=True)
class CarriedKeys:
    """Names the state that one rank receives with a block, and returns; see `CarriedState`."""

    inputs: Sequence[str] = ()
    outputs: Sequence[str] = ()


@dataclass(kw_only=True)
class StepReport:
    """One rank's metrics of one step.

    Attributes:
        losses: Loss terms and seconds of each gradient that it computed, by name.
        totals: The total loss of every gradient, so that none is lost with its learner. In a
            large group that takes the mean collectively, only some ranks report them.
        rejected: The names of the gradients that were left out.
        problems: Why, where this rank knows of another cause than non-finite values.
        skipped: Why the step has no update, or "".
        gram: Inner products (k + 1, k + 1) of the other gradients and the update, over the chunks
            that it sent. None if it sent none, or no rank sees the individual gradients.
        metrics: Otherwise, its fields of the `reduce/update` event.
        lr: The learning rate, if known.
        checksum: Of the weights before the update, if the learners compared them.
        usual_norm: The median norm of the learners' gradients, if they checked those.
        busy_s: Time spent on exchange and aggregation.
        ended_s: Time from the start of the block to the end of the step.
    """

    losses: dict[str, tuple[Mapping[str, float], float]] = field(default_factory=dict)
    totals: Sequence[float] = ()
    rejected: tuple[str, ...] = ()
    problems: dict[str, str] = field(default_factory=dict)
    skipped: str = ""
    gram: Array | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    lr: float | None = None
    checksum: float = 0.0
    usual_norm: float = 0.0
    busy_s: float = 0.0
    ended_s: float = 0.0


class FaultKind(enum.Enum):
    """Why a rank gave up, from the most to the least informative."""

    ERROR = enum.auto()  # in user code or on the device; the rank's `reraise` raises it
    UPDATE_ERROR = enum.auto()  # the same, while its state was being changed
    INPUT_LOST = enum.auto()  # a frame of a micro-batch, with its machine
    FORGED = enum.auto()  # a gradient does not match the digest that won the vote
    DISPUTE = enum.auto()  # the ranks' digests differ
    TIMEOUT = enum.auto()
    EXCHANGE = enum.auto()  # a message or a link was unusable
    DISCONNECTED = enum.auto()  # the consequence of another fault


@dataclass(frozen=True)
class Fault:
    """A rank's reason for leaving its group."""

    kind: FaultKind
    why: str
    names: tuple[str, ...] = ()  # of forged gradients
    claims: Mapping[Claim, str] = field(default_factory=dict)  # its digests in a dispute
    differing: tuple[int, ...] = ()  # the ranks that sent it other digests than its own
    part: int | None = None  # the micro-batch whose gradient raised the error

    def order(self) -> int:
        """Return a sort key that puts causes before their consequences."""
        return self.kind.value

    def is_error(self) -> bool:
        """Return whether the rank raised an exception."""
        return self.kind in (FaultKind.ERROR, FaultKind.UPDATE_ERROR)

    def spoils_state(self) -> bool:
        """Return whether the rank's weights are half changed, or on a GPU that has failed."""
        return self.kind is FaultKind.UPDATE_ERROR or (
            self.is_error() and is_device_error(self.why)
        )


@dataclass(frozen=True, kw_only=True)
class BlockReport:
    """One rank's result of a block. `steps` are those that it finished."""

    steps: Sequence[StepReport] = ()
    fault: Fault | None = None
    objection: Objection | None = None  # to the next step
    cause: str = ""  # of differing weights, if it lies in the model
    weights: str = ""  # digest after the last of them
    checksum: float = 0.0  # of the same weights, if they are compared
    first_checksum: float = 0.0  # of those before the block, if it asks for that
    sent_bytes: int = 0
    total_s: float = 0.0
    overhead_s: float = 0.0  # for hashing the weights, and for saving them in an atomic block
    working_s: float = 0.0  # the time in which it did not wait for its peers
    events: Sequence[tuple[str, Mapping[str, Any]]] = ()

    def goes_on(self, steps: int) -> bool:
        """Return whether the rank starts a queued block after this one, of so many steps."""
        return self.fault is None and len(self.steps) == steps and not self.steps[-1].skipped
