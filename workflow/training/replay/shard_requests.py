"""Send insertions and draws to the replay shards, record the results, and make up for losses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count, repeat
from typing import Any

from workflow import stored
from workflow.errors import BillowError, PayloadLost
from workflow.protocols import BatchLoss
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ConcatRefs, RefItem, SharedArgument, object_exists
from workflow.stored import LOST
from workflow.training.replay.replay_shards import ShardCall, ShardSupervisor
from workflow.training.replay.shard_server import BatchManifest, FillReport, ShardResult
from workflow.training.replay.shard_work import Draw, Insertion, PreparedStep, ShardWork
from workflow.types import Array, Sample

EVICTED = "evicted from the replay buffer before it was drawn"


class ShardRequests:
    """The calls to all replay shards.

    Args:
        driver: The run's shared services.
        shards: By micro-batch.
        moments: Returns the current statistics, for draws that are repeated.

    Attributes:
        unsent: The work for every shard that `flush` sends in one call.
        latest: The manifest of the newest micro-batch that has samples.
        by_reference: Whether any sample had stored arrays.
        nodes_lost: The number of machines whose frames were discarded.
    """

    def __init__(
        self,
        driver: DriverContext,
        shards: Sequence[ShardSupervisor],
        moments: Callable[[], Mapping[str, Array]],
    ) -> None:
        self._driver = driver
        self._shards = shards
        self._moments = moments
        self.unsent: list[ShardWork] = []
        self.latest: BatchManifest | None = None
        self.by_reference = False
        self.nodes_lost = 0

    def flush(self) -> None:
        """Send the unsent work."""
        work = self.unsent
        self.unsent = []
        if work:
            self._send(work, range(len(self._shards)))

    def draw_again(self, prepared: PreparedStep, part: int) -> None:
        """Replace a micro-batch that was lost."""
        self.flush()
        self._send([Draw.again([prepared], self._moments())], [part])

    def discard_lost(self, why: str = LOST) -> None:
        """Have every shard remove the samples whose frames are gone."""
        self.flush()
        for part, shard in enumerate(self._shards):
            take = partial(self._discarded, part, why)
            shard.call(ShardCall(method="discard_lost", arguments=[], take=take))

    # ------------------------------------------------------------ sending

    def _send(self, work: Sequence[ShardWork], parts: Sequence[int]) -> None:
        draws = [item for item in work if isinstance(item, Draw)]
        insertions = [item for item in work if isinstance(item, Insertion)]
        orders = SharedArgument([item.order() if isinstance(item, Draw) else None for item in work])
        losses = _losses_by_shard(draws)
        steps = sum(len(draw.steps) for draw in draws)
        for part in parts:
            samples = [self._samples(insertion, part) for insertion in insertions]
            call = ShardCall(
                method="serve",
                arguments=[orders, losses.get(part, {}), *samples],
                payloads=1,
                samples=sum(insertion.counts[part] for insertion in insertions),
                steps=steps,
                take=partial(self._served, work, part),
                lost=partial(self._not_served, work, part),
            )
            self._shards[part].call(call)

    def _samples(self, insertion: Insertion, part: int) -> ConcatRefs:
        packs = insertion.packs[part]
        if self.nodes_lost:
            packs = [self._intact(part, pack) if isinstance(pack, list) else pack for pack in packs]
        return ConcatRefs(packs)

    def _intact(self, part: int, samples: list[Sample]) -> list[Sample]:
        """Return the samples whose frames were not lost before their insertion."""
        lost = {sample.key for sample in samples if not stored.is_intact(sample.arrays.values())}
        self._driver.ledger.untrained(sorted(lost), by=f"shard-{part}", why=LOST)
        return [sample for sample in samples if sample.key not in lost]

    # ------------------------------------------------------------ results

    def _served(
        self,
        work: Sequence[ShardWork],
        part: int,
        results: Sequence[ShardResult],
        payloads: Sequence[Any],
    ) -> None:
        batches = map(RefItem, repeat(payloads[0]), count())
        for item, result in zip(work, results, strict=True):
            if isinstance(result, PayloadLost):
                self._not_served([item], part, result)
            elif isinstance(result, FillReport):
                self._filled(part, result)
            else:
                assert isinstance(item, Draw)
                self._drawn(item, part, result, batches)

    def _not_served(self, work: Sequence[ShardWork], part: int, error: BillowError) -> None:
        """Insert what is left and draw again, after samples or their frames were lost."""
        if any(isinstance(item, Insertion) for item in work):
            self._driver.journal.write("sample/lost", node=f"shard-{part}", why=str(error))
        else:
            self.discard_lost()
        again: list[ShardWork] = []
        for item in work:
            if isinstance(item, Insertion):
                left = [
                    pack for pack in item.packs[part] if object_exists(self._driver.executor, pack)
                ]
                if left:
                    again.append(Insertion({part: left}, {part: 0}))
            elif part not in item.steps[0].manifests:  # or a replacement was only repeating it
                again.append(Draw.again(item.steps, self._moments()))
        if again:
            self._send(again, [part])

    def _drawn(
        self, draw: Draw, part: int, manifests: Sequence[BatchManifest], batches: Iterator[Any]
    ) -> None:
        for prepared, manifest, batch in zip(draw.steps, manifests, batches, strict=False):
            prepared.manifests[part] = manifest
            if manifest.samples:
                prepared.batches[part] = batch
        if manifests[-1].samples:
            self.latest = manifests[-1]

    def _discarded(self, part: int, why: str, report: FillReport, _: Sequence[Any]) -> None:
        self._driver.journal.write("sample/lost", node=f"shard-{part}", why=why)
        report.refused = [(key, why) for key, _ in report.refused]
        self._filled(part, report)

    def _filled(self, part: int, report: FillReport) -> None:
        journal = self._driver.journal
        ledger = self._driver.ledger
        if report.by_reference:
            self.by_reference = True
            self._shards[part].snapshot_often(report.recent + report.reservoir)
        journal.write(
            "replay/fill", value=report.reservoir, part=part, now=report.recent, seen=report.seen
        )
        if report.ages is not None:
            journal.write("replay/ages", part=part, **report.ages)
        ledger.untrained(report.evicted_unseen, by=f"shard-{part}", why=EVICTED)
        for key, why in report.refused:
            ledger.untrained([key], by=f"shard-{part}", why=why)


def _losses_by_shard(draws: Sequence[Draw]) -> dict[int, dict[int, Sequence[BatchLoss]]]:
    """Return the losses that each shard learns from before it draws for a step."""
    found: dict[int, dict[int, Sequence[BatchLoss]]] = {}
    for draw in draws:
        for prepared, by_shard in zip(draw.steps, draw.losses, strict=True):
            for part, losses in by_shard.items():
                found.setdefault(part, {})[prepared.step] = losses
    return found
