"""The replay server, which holds the shards of one node, and its messages to and from the driver.

A shard is a plug-in (`workflow.protocols.ReplayShard`), whose results are mappings. The server does
several insertions and draws on all of its shards in one call, and summarises the results.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from workflow.data.abilities.transform_abilities import supports
from workflow.data.arrays.stored import Source
from workflow.data.protocols import BatchLoss
from workflow.data.types import Array, Key, Sample
from workflow.errors import PayloadLost
from workflow.ingest.descriptors import Descriptors
from workflow.ingest.detached import attached
from workflow.state.box_sets import BoxSet
from workflow.streams.sst.tuning import keep_freed_memory
from workflow.system.prefixes import with_prefixes
from workflow.system.processes import run_in_background
from workflow.training.replay.batches import Batches


class DrawsEvenly(Protocol):
    """A shard that stops preferring recent samples when the stream has ended."""

    def set_ended(self, has_ended: bool) -> None:
        """Say whether the following batches are for steps after the end of the stream."""


@dataclass
class InsertOrder:
    """Asks to insert the next list of samples. Both mappings are by stream and iteration."""

    shards: Mapping[tuple[str, int], Mapping[int, int]]
    descriptors: Mapping[tuple[str, int], Descriptors] = field(default_factory=dict)

    def described(self, sample: Sample) -> Sample:
        """Return a sample with its descriptor."""
        known = self.descriptors.get((sample.stream, sample.iteration))
        return sample if known is None else replace(sample, descriptor=known.of(sample.box.index))

    def shard_of(self, key: Key) -> int:
        """Return the shard that gets a sample."""
        return self.shards[key.stream, key.iteration][key.box]


@dataclass
class DrawOrder:
    """Asks for the micro-batches of consecutive steps.

    Attributes:
        steps: Their numbers.
        moments: The statistics to normalise them with.
        resting: See `PreparedStep`; by step.
        period: Within one, the server names each sample only when it is first drawn. With None, it
            names none.
        after_end: Whether the stream has ended.
    """

    steps: range
    moments: Mapping[str, Array]
    resting: Mapping[int, Set[int]] = field(default_factory=dict)
    period: int | None = None
    after_end: bool = False


@dataclass(kw_only=True)
class ServeRequest:
    """What one server needs besides the orders, which are the same for all.

    Attributes:
        parts: The shards that carry them out.
        sources: Those that the samples lack, by piece ID; see `workflow.ingest.detached`.
        losses: Those to learn from before a step is drawn, by shard and step.
        separate: Whether each shard's micro-batches are a result of their own. A learner would
            otherwise register the references of all the node's recipes.
    """

    parts: Sequence[int]
    sources: Mapping[str, Source] = field(default_factory=dict)
    losses: Mapping[int, Mapping[int, Sequence[BatchLoss]]] = field(default_factory=dict)
    separate: bool = False


@dataclass
class BatchManifest:
    """The description of a micro-batch.

    Attributes:
        samples: Their keys, in the order of the batch; none if the shard was empty.
        recent: The number of leading samples that are not from the reservoir.
        size_bytes: The size of its arrays.
        by_reference: Whether it is a recipe, which its learner completes.
        digest: Of its contents, if learners vote.
    """

    samples: Sequence[Key]
    recent: int
    size_bytes: int
    by_reference: bool
    digest: str

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any]) -> BatchManifest:
        """Convert the result of a shard's `batch`, or an entry of a checkpoint."""
        return cls(
            samples=[key if type(key) is Key else Key(*key) for key in values["rows"]],
            recent=values.get("from_now", 0),
            size_bytes=int(values.get("bytes", 0)),
            by_reference=bool(values.get("by_reference")),
            digest=values.get("digest", ""),
        )

    def to_mapping(self) -> dict[str, Any]:
        """Return the entry for a checkpoint."""
        values: dict[str, Any] = {
            "rows": self.samples,
            "from_now": self.recent,
            "bytes": self.size_bytes,
        }
        if self.by_reference:
            values["by_reference"] = True
        if self.digest:
            values["digest"] = self.digest
        return values


@dataclass
class FillReport:
    """The state of a shard after it has received or lost samples.

    Attributes:
        recent: The number of samples in its recent buffer.
        reservoir: The number in its reservoir.
        seen: The number that it has received in total.
        evicted_unseen: Those that have just left it without ever being drawn.
        refused: Those that it did not accept or has lost, each with the reason.
        by_reference: Whether it holds references to stored frames.
        ages: The fields of a `replay/ages` event, if one is due.
    """

    recent: int
    reservoir: int
    seen: int
    evicted_unseen: Sequence[Key]
    refused: Sequence[tuple[Key, str]]
    by_reference: bool
    ages: Mapping[str, Any] | None

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any]) -> FillReport:
        """Convert the result of a shard's `insert` or `discard_lost`."""
        return cls(
            recent=values["now"],
            reservoir=values["reservoir"],
            seen=values["seen"],
            evicted_unseen=[Key(*key) for key in values["evicted_unseen"]],
            refused=[(Key(*key), why) for key, why in values["refused"]],
            by_reference=bool(values.get("by_reference")),
            ages=values.get("ages"),
        )

    def after(self, earlier: FillReport) -> FillReport:
        """Return one report in place of an earlier one and this."""
        return replace(
            self,
            evicted_unseen=[*earlier.evicted_unseen, *self.evicted_unseen],
            refused=[*earlier.refused, *self.refused],
            ages=self.ages or earlier.ages,
        )


class StepDraw:
    """A summary of one server's micro-batches for one step.

    Attributes:
        parts: The shards that have answered.
        filled: Those of them that have a micro-batch.
        drawn: The number of samples in these, with repeats.
        replayed: How many of them are from a reservoir.
        new: Those that are drawn for the first time in the `period`.
        period: See `DrawOrder`.
        batch_size: The number of samples in the last micro-batch.
        size_bytes: See `BatchManifest`, for the same.
        by_reference: The same.
    """

    def __init__(self, manifests: Mapping[int, BatchManifest], new: BoxSet, period: int | None):
        filled = {part: manifest for part, manifest in manifests.items() if manifest.samples}
        last = next(reversed(filled.values()), None)
        self.parts = tuple(manifests)
        self.filled = tuple(filled)
        self.drawn = sum(len(manifest.samples) for manifest in filled.values())
        self.replayed = self.drawn - sum(manifest.recent for manifest in filled.values())
        self.new = new
        self.period = period
        self.batch_size = len(last.samples) if last else 0
        self.size_bytes = last.size_bytes if last else 0
        self.by_reference = bool(last and last.by_reference)
        self._manifests: Mapping[int, BatchManifest] | bytes = manifests

    def __getstate__(self) -> dict[str, Any]:
        """Leave the manifests encoded on arrival, because the driver seldom needs them."""
        return vars(self) | {"_manifests": pickle.dumps(self.manifests())}

    def manifests(self) -> Mapping[int, BatchManifest]:
        """Return the manifests by shard."""
        if isinstance(self._manifests, bytes):
            decoded: Mapping[int, BatchManifest] = pickle.loads(self._manifests)
            self._manifests = decoded
        return self._manifests


@dataclass
class Served:
    """The outcome of a call of `ShardServer.serve`.

    Attributes:
        draws: One entry per step, by the position of their order.
        fills: The state of each shard that received samples, and all that it has let go.
        lost: The position of the order, the shard and the error wherever frames were lost.
    """

    draws: dict[int, list[StepDraw]] = field(default_factory=dict)
    fills: dict[int, FillReport] = field(default_factory=dict)
    lost: list[tuple[int, int, PayloadLost]] = field(default_factory=list)


class ShardServer:
    """Holds the replay shards of one node.

    Args:
        make: The shards' class.
        arguments: The keyword arguments of each shard, by index.
        remote: Whether it has a process of its own.
    """

    def __init__(
        self,
        make: Callable[..., Any],
        arguments: Mapping[int, Mapping[str, Any]],
        remote: bool = False,
    ) -> None:
        if remote:
            keep_freed_memory()  # page faults for each batch take longer than copying it
            run_in_background()
        self.shards = {part: make(**own) for part, own in arguments.items()}
        self._held = dict.fromkeys(self.shards, 0)  # samples, by shard
        self._period: int | None = None
        self._named: set[Key] = set()  # in this period

    def serve(
        self,
        orders: Sequence[DrawOrder | InsertOrder],
        request: ServeRequest,
        *samples: Sequence[Sample],
    ) -> tuple[Any, ...]:
        """Insert and draw, in the given order.

        Args:
            orders: The same for all servers.
            request: The details for this server.
            *samples: For each insertion.

        Returns:
            `Served`, followed by the `Batches` of all shards or, if they are separate, of each.
        """
        served = Served()
        together = Batches()
        batches = {part: Batches() if request.separate else together for part in request.parts}
        insertions = (attached(own, request.sources) for own in samples)
        for position, order in enumerate(orders):
            if isinstance(order, InsertOrder):
                lost = self._insert(next(insertions), order, request.parts, served.fills)
            else:
                served.draws[position], lost = self._draw(order, request, batches)
            served.lost += [(position, part, error) for part, error in lost.items()]
        return served, *(batches.values() if request.separate else [together])

    def discard_lost(self) -> dict[int, FillReport]:
        """Remove the samples whose frames were lost, and report by shard."""
        shards = self.shards.items()
        return {part: FillReport.from_mapping(shard.discard_lost()) for part, shard in shards}

    def state(self) -> dict[str, Array]:
        """Return the shards' contents as arrays named "<shard>/<name>"."""
        return with_prefixes({part: shard.state() for part, shard in self.shards.items()})

    def search(self, search: Callable[[Mapping[str, Array]], Any], until: int) -> dict[int, Any]:
        """Return what a function finds in the state of each shard with an index below `until`."""
        return {part: search(shard.state()) for part, shard in self.shards.items() if part < until}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a `state`."""
        by_shard: dict[int, dict[str, Array]] = defaultdict(dict)
        for path, array in state.items():
            index, _, name = path.partition("/")
            by_shard[int(index)][name] = array
        for part, shard in self.shards.items():
            shard.load_state(by_shard[part])
        self._named.clear()

    def revisit(self, state: Mapping[str, Array]) -> None:
        """Receive an earlier `state`, and do nothing; see `ShardSupervisor.call`."""

    def _insert(
        self,
        samples: Iterable[Sample],
        order: InsertOrder,
        parts: Sequence[int],
        fills: dict[int, FillReport],
    ) -> dict[int, PayloadLost]:
        """Give these shards their samples and update `fills`. Return the errors by shard."""
        by_shard: dict[int, list[Sample]] = defaultdict(list)
        for sample in samples:
            by_shard[order.shard_of(sample.key)].append(order.described(sample))
        lost = {}
        for part in sorted(by_shard.keys() & parts):
            try:
                report = FillReport.from_mapping(self.shards[part].insert(by_shard[part]))
            except PayloadLost as e:
                lost[part] = e
                continue
            fills[part] = report.after(fills[part]) if part in fills else report
            self._held[part] = report.recent + report.reservoir
        return lost

    def _draw(
        self, order: DrawOrder, request: ServeRequest, batches: Mapping[int, Batches]
    ) -> tuple[list[StepDraw], dict[int, PayloadLost]]:
        """Add an order's micro-batches to `batches`. Return the summaries, and errors by shard."""
        manifests: dict[int, dict[int, BatchManifest]] = {step: {} for step in order.steps}
        lost = {}
        for part in request.parts:
            losses = request.losses.get(part, {})
            if supports(shard := self.shards[part], DrawsEvenly):
                shard.set_ended(order.after_end)
            try:
                drawn = {step: self._batch(part, step, order, losses) for step in order.steps}
            except PayloadLost as e:
                lost[part] = e
                continue
            for step, (manifest, batch) in drawn.items():
                manifests[step][part] = BatchManifest.from_mapping(manifest)
                if manifests[step][part].samples:
                    batches[part].add(step, part, batch)
        return [self._summary(of_step, order.period) for of_step in manifests.values()], lost

    def _batch(
        self, part: int, step: int, order: DrawOrder, losses: Mapping[int, Sequence[BatchLoss]]
    ) -> Any:
        if part in order.resting.get(step, ()):
            return {"rows": []}, None
        if step in losses:  # only shards with a loss-based policy need to take them
            return self.shards[part].batch(step, order.moments, losses[step])
        return self.shards[part].batch(step, order.moments)

    def _summary(self, manifests: Mapping[int, BatchManifest], period: int | None) -> StepDraw:
        if period is None:
            return StepDraw(manifests, BoxSet(), None)
        # Most of a larger set has been evicted, and naming a sample again does no harm.
        if period != self._period or len(self._named) > 2 * sum(self._held.values()):
            self._period = period
            self._named.clear()
        new = {key for manifest in manifests.values() for key in manifest.samples} - self._named
        self._named.update(new)
        return StepDraw(manifests, BoxSet(new), period)
