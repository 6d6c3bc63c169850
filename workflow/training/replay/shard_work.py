"""The insertions and draws that the replay servers are yet to be sent, in their order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.protocols import BatchLoss
from workflow.training.replay.shard_server import BatchManifest, DrawOrder, StepDraw
from workflow.types import Array, Key


class Manifests(MutableMapping[int, BatchManifest]):
    """The manifests of a step by shard. Those of a `StepDraw` are decoded only on access."""

    def __init__(self) -> None:
        self._entries: dict[int, BatchManifest | StepDraw] = {}

    def add(self, draw: StepDraw) -> None:
        """Enter the manifests of one server."""
        self._entries.update(dict.fromkeys(draw.parts, draw))

    def __getitem__(self, part: int) -> BatchManifest:
        entry = self._entries[part]
        return entry.manifests()[part] if isinstance(entry, StepDraw) else entry

    def __setitem__(self, part: int, manifest: BatchManifest) -> None:
        self._entries[part] = manifest

    def __delitem__(self, part: int) -> None:
        del self._entries[part]

    def __iter__(self) -> Iterator[int]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


@dataclass
class PreparedStep:
    """The micro-batches of one training step."""

    step: int
    batches: dict[int, Any] = field(default_factory=dict)  # index -> reference; omitted if empty
    manifests: Manifests = field(default_factory=Manifests)
    requested: bool = False  # the shards were asked for its micro-batches
    resting: frozenset[int] = frozenset()  # the shards that draw nothing for it
    draws: list[StepDraw] = field(default_factory=list)  # what the servers have reported


@dataclass
class SampleUse:
    """What the micro-batches of one step added to the ledger."""

    drawn: int = 0  # samples, with repeats
    replayed: int = 0  # those of them from a reservoir
    first_used: list[Key] = field(default_factory=list)


@dataclass(frozen=True)
class Insertion:
    """Samples of one or more iterations. Both fields are by group of shards."""

    packs: Mapping[int, Sequence[Any]]  # lists of samples, or references to such lists
    shards: Mapping[int, Mapping[Key, int]]  # of each sample


@dataclass(frozen=True)
class Draw:
    """The micro-batches of consecutive steps."""

    steps: Sequence[PreparedStep]
    moments: Mapping[str, Array]
    losses: Sequence[Mapping[int, Sequence[BatchLoss]]]  # by step and shard
    period: int | None = None  # see `DrawOrder`

    def order(self) -> DrawOrder:
        """Return its entry for `ShardServer.serve`."""
        first = self.steps[0].step
        resting = {prepared.step: prepared.resting for prepared in self.steps if prepared.resting}
        return DrawOrder(range(first, first + len(self.steps)), self.moments, resting, self.period)

    @classmethod
    def again(cls, steps: Sequence[PreparedStep], moments: Mapping[str, Array]) -> Draw:
        """Return a draw whose losses the shards have had already."""
        return cls(steps, moments, [{}] * len(steps))


ShardWork = Insertion | Draw
