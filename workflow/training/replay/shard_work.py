"""The insertions and draws that the replay servers are yet to be sent, in their order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from workflow.data.protocols import BatchLoss
from workflow.data.types import Array
from workflow.ingest.descriptors import Descriptors
from workflow.runtime.executor import RefItem, RefItems
from workflow.state.box_sets import BoxSet
from workflow.training.replay.shard_server import BatchManifest, DrawOrder, InsertOrder, StepDraw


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


@dataclass(frozen=True, eq=False)
class ServedBatches:
    """A reference to the `Batches` that one call of a server has returned."""

    reference: Any


class BatchRefs(MutableMapping[int, Any]):
    """References to the micro-batches of a step, by index. An empty shard has none.

    The reference to a single one among `ServedBatches` is made only on access.
    """

    def __init__(self) -> None:
        self._step = 0
        self._served: dict[int, ServedBatches] = {}
        self._single: dict[int, Any] = {}  # from a checkpoint

    def add(self, step: int, served: Mapping[int, ServedBatches]) -> None:
        """Enter the micro-batches of one server, which this step does not have yet."""
        self._step = step
        self._served.update(served)

    def continues(self, earlier: BatchRefs) -> bool:
        """Return whether these follow the `earlier` ones directly, in the same objects."""
        if self._single or earlier._single:
            return False
        return self._step == earlier._step + 1 and self._served == earlier._served

    def consecutive(self, part: int, steps: int) -> Any:
        """Return one entry of a `RefList` for so many steps, each of which `continues` the last."""
        if steps == 1:
            return self[part]
        return RefItems(self._served[part].reference, (range(self._step, self._step + steps), part))

    def __getitem__(self, part: int) -> Any:
        if part in self._single:
            return self._single[part]
        return RefItem(self._served[part].reference, (self._step, part))

    def __contains__(self, part: object) -> bool:
        return part in self._served or part in self._single

    def __setitem__(self, part: int, reference: Any) -> None:
        self._served.pop(part, None)
        self._single[part] = reference

    def __delitem__(self, part: int) -> None:
        if self._served.pop(part, None) is None:
            del self._single[part]

    def __iter__(self) -> Iterator[int]:
        return chain(self._single, self._served)

    def __len__(self) -> int:
        return len(self._single) + len(self._served)


@dataclass
class PreparedStep:
    """The micro-batches of one training step."""

    step: int
    batches: BatchRefs = field(default_factory=BatchRefs)
    manifests: Manifests = field(default_factory=Manifests)
    requested: bool = False  # the shards were asked for its micro-batches
    resting: frozenset[int] = frozenset()  # the shards that draw nothing for it
    draws: list[StepDraw] = field(default_factory=list)  # what the servers have reported
    moments: Mapping[str, Array] = field(default_factory=dict)  # that normalise its micro-batches
    moments_before: Mapping[str, Array] = field(default_factory=dict)  # set once it is finished
    after_end: bool = False  # it is drawn after the end of the stream
    share_left: float = 1.0  # see `Pacing.share_left`


@dataclass
class SampleUse:
    """What the micro-batches of one step added to the ledger."""

    drawn: int = 0  # samples, with repeats
    replayed: int = 0  # those of them from a reservoir
    first_used: BoxSet = field(default_factory=BoxSet)


@dataclass(frozen=True)
class Insertion:
    """Samples of one or more iterations.

    Attributes:
        packs: Their lists, by group of shards; see `workflow.ingest.detached.fetch_list`.
        samples: Their number, by group.
        shards: The shard of each box, by stream and iteration.
        descriptors: The same for their descriptors, if the readers have made sketches.
    """

    packs: dict[int, list[Any]] = field(default_factory=dict)
    samples: Counter[int] = field(default_factory=Counter)
    shards: dict[tuple[str, int], Mapping[int, int]] = field(default_factory=dict)
    descriptors: dict[tuple[str, int], Descriptors] = field(default_factory=dict)

    def order(self) -> InsertOrder:
        """Return its entry for `ShardServer.serve`."""
        return InsertOrder(self.shards, self.descriptors)


@dataclass(frozen=True)
class Draw:
    """The micro-batches of consecutive steps, between which no sample is inserted."""

    steps: Sequence[PreparedStep]
    losses: Sequence[Mapping[int, Sequence[BatchLoss]]]  # by step and shard
    period: int | None = None  # see `DrawOrder`

    def order(self) -> DrawOrder:
        """Return its entry for `ShardServer.serve`."""
        first = self.steps[0]
        resting = {prepared.step: prepared.resting for prepared in self.steps if prepared.resting}
        steps = range(first.step, first.step + len(self.steps))
        return DrawOrder(steps, first.moments, resting, self.period, first.after_end)

    @classmethod
    def again(cls, steps: Sequence[PreparedStep]) -> Draw:
        """Return a draw whose losses the shards have had already."""
        return cls(steps, [{}] * len(steps))


ShardWork = Insertion | Draw
