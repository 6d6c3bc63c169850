"""The insertions and draws that the replay shards are yet to be sent, in their order."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.protocols import BatchLoss
from workflow.training.replay.shard_server import BatchManifest, DrawOrder
from workflow.types import Array, Key


@dataclass
class PreparedStep:
    """The micro-batches of one training step."""

    step: int
    batches: dict[int, Any] = field(default_factory=dict)  # index -> reference; omitted if empty
    manifests: dict[int, BatchManifest] = field(default_factory=dict)
    requested: bool = False  # the shards were asked for its micro-batches
    resting: frozenset[int] = frozenset()  # the shards that draw nothing for it


@dataclass
class SampleUse:
    """What the micro-batches of one step added to the ledger."""

    drawn: int = 0  # samples, with repeats
    replayed: int = 0  # those of them from a reservoir
    first_used: list[Key] = field(default_factory=list)


@dataclass(frozen=True)
class Insertion:
    """Samples of one or more iterations. Both fields are by shard."""

    packs: Mapping[int, Sequence[Any]]  # lists of samples, or references to such lists
    counts: Mapping[int, int]


@dataclass(frozen=True)
class Draw:
    """The micro-batches of consecutive steps."""

    steps: Sequence[PreparedStep]
    moments: Mapping[str, Array]
    losses: Sequence[Mapping[int, Sequence[BatchLoss]]]  # by step and shard

    def order(self) -> DrawOrder:
        """Return its entry for `ShardServer.serve`."""
        first = self.steps[0].step
        resting = {prepared.step: prepared.resting for prepared in self.steps if prepared.resting}
        return DrawOrder(range(first, first + len(self.steps)), self.moments, resting)

    @classmethod
    def again(cls, steps: Sequence[PreparedStep], moments: Mapping[str, Array]) -> Draw:
        """Return a draw whose losses the shards have had already."""
        return cls(steps, moments, [{}] * len(steps))


ShardWork = Insertion | Draw
