"""Send insertions and draws to the replay servers, record the results, and make up for losses."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, cycle
from typing import Any

from workflow.data.arrays import stored
from workflow.data.arrays.stored import LOST
from workflow.data.protocols import BatchLoss
from workflow.errors import BillowError, PayloadLost
from workflow.ingest import detached
from workflow.ingest.partition import ShardGroups
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import SharedArgument, object_exists
from workflow.training.replay.replay_shards import ShardCall, ShardSupervisor
from workflow.training.replay.shard_server import FillReport, Served, ServeRequest, StepDraw
from workflow.training.replay.shard_work import (
    Draw,
    Insertion,
    PreparedStep,
    ServedBatches,
    ShardWork,
)

EVICTED = "evicted from the replay buffer before it was drawn"


class ShardRequests:
    """The calls to all replay servers.

    Args:
        driver: The run's shared services.
        groups: The shards of each server.
        servers: By group.
        after_snapshot: Calls a function now, or once the pending checkpoint has been taken.

    Attributes:
        unsent: The work for every shard that `flush` sends in one call per server.
        latest: The newest draw that has samples.
        by_reference: Whether any sample had stored arrays.
        nodes_lost: The number of machines whose frames were discarded.
    """

    def __init__(
        self,
        driver: DriverContext,
        groups: ShardGroups,
        servers: Sequence[ShardSupervisor],
        after_snapshot: Callable[[Callable[[], object]], None],
    ) -> None:
        self._driver = driver
        self._groups = groups
        self._servers = servers
        self._after_snapshot = after_snapshot
        self.unsent: list[ShardWork] = []
        self.latest: StepDraw | None = None
        self.by_reference = False
        self.nodes_lost = 0

    def flush(self) -> None:
        """Send the unsent work."""
        work = self.unsent
        self.unsent = []
        if work:
            self._send(work, dict(enumerate(self._groups.members)))

    def draw_again(self, prepared: PreparedStep, parts: Sequence[int]) -> None:
        """Replace micro-batches of one server that were lost."""
        self.flush()
        group = self._groups.group_of[parts[0]]
        self._send([Draw.again([prepared])], {group: parts})

    def discard_lost(self, why: str = LOST) -> None:
        """Have every shard remove the samples whose frames are gone."""
        self.flush()
        for server in self._servers:
            take = partial(self._discarded, why)
            server.call(ShardCall(method="discard_lost", arguments=[], take=take))

    # ------------------------------------------------------------ sending

    def _send(self, work: Sequence[ShardWork], targets: Mapping[int, Sequence[int]]) -> None:
        """Send work to the shards that `targets` lists by group."""
        draws = [item for item in work if isinstance(item, Draw)]
        insertions = [item for item in work if isinstance(item, Insertion)]
        orders = SharedArgument([item.order() for item in work])
        losses = _losses_by_shard(draws)
        steps = sum(len(draw.steps) for draw in draws)
        for group, parts in targets.items():
            lists = [self._lists(insertion, group) for insertion in insertions]
            request = ServeRequest(
                parts=parts,
                sources=detached.sources_in(chain.from_iterable(lists)),
                losses={part: losses[part] for part in parts if part in losses},
                separate=self.by_reference,
            )
            own = [*work]  # see `_served`
            call = ShardCall(
                method="serve",
                arguments=[orders, request, *map(detached.concatenated, lists)],
                payloads=len(parts) if request.separate else 1,
                samples=sum(insertion.samples[group] for insertion in insertions),
                steps=steps,
                take=partial(self._served, own, parts),
                lost=partial(self._not_served, own, parts),
            )
            self._servers[group].call(call)

    def _lists(self, insertion: Insertion, group: int) -> list[Any]:
        lists = insertion.packs.get(group, [])
        return [self._intact(entry, insertion) for entry in lists] if self.nodes_lost else lists

    def _intact(self, entry: Any, insertion: Insertion) -> Any:
        """Return a list without the samples whose frames were lost before their insertion."""
        if not all(source.exists() for source in {*detached.sources_in([entry]).values()}):
            with suppress(PayloadLost):  # the call then fails, and `_left` removes the list
                entry = detached.fetch_list(self._driver.executor, entry)
        if not isinstance(entry, list):
            return entry
        lost = {sample.key for sample in entry if not stored.is_intact(sample.arrays.values())}
        for key in sorted(lost):
            shard = insertion.order().shard_of(key)
            self._driver.ledger.untrained([key], by=f"shard-{shard}", why=LOST)
        return [sample for sample in entry if sample.key not in lost]

    # ------------------------------------------------------------ results

    def _served(
        self,
        work: list[ShardWork],
        parts: Sequence[int],
        served: Served,
        payloads: Sequence[Any],
    ) -> None:
        self._filled(served.fills)
        batches = dict(zip(parts, cycle(map(ServedBatches, payloads))))
        for position, draws in served.draws.items():
            order = work[position]
            assert isinstance(order, Draw)
            for prepared, draw in zip(order.steps, draws, strict=True):
                prepared.draws.append(draw)
                prepared.manifests.add(draw)
                has_all = len(draw.filled) == len(parts)
                filled = batches if has_all else {part: batches[part] for part in draw.filled}
                prepared.batches.add(prepared.step, filled)
                if draw.filled:
                    self.latest = draw
        for position, part, error in served.lost:
            self._not_served([work[position]], [part], error)
        # The call stays in the server's log, where its draws would keep their batches alive.
        work[:] = [item for item in work if isinstance(item, Insertion)]

    def _not_served(
        self, work: Sequence[ShardWork], parts: Sequence[int], error: BillowError
    ) -> None:
        """Insert what is left and draw again, after samples or their frames were lost."""
        group = self._groups.group_of[parts[0]]
        if any(isinstance(item, Insertion) for item in work):
            self._driver.journal.write("sample/lost", node=f"shard-{parts[0]}", why=str(error))
        else:
            self.discard_lost()
        left = [self._left(item, group) if isinstance(item, Insertion) else item for item in work]
        for part in parts:
            again: list[ShardWork] = []
            for item in left:
                if isinstance(item, Insertion):
                    again += [item] if item.packs[group] else []
                elif part not in item.steps[0].manifests:  # or a replacement was only repeating it
                    again.append(Draw.again(item.steps))
            if again:
                self._send(again, {group: [part]})

    def _left(self, insertion: Insertion, group: int) -> Insertion:
        """Return one server's part of an insertion, without the lists that were lost."""
        executor = self._driver.executor
        lists = insertion.packs.get(group, ())
        left = [entry for entry in lists if object_exists(executor, detached.reference_of(entry))]
        return replace(insertion, packs={group: left})

    def _discarded(self, why: str, fills: Mapping[int, FillReport], _: Sequence[Any]) -> None:
        for part, report in fills.items():
            self._driver.journal.write("sample/lost", node=f"shard-{part}", why=why)
            report.refused = [(key, why) for key, _ in report.refused]
        self._filled(fills)

    def _filled(self, fills: Mapping[int, FillReport]) -> None:
        journal = self._driver.journal
        for part, report in fills.items():
            if report.by_reference:
                self.by_reference = True
                group = self._groups.group_of[part]
                held = (report.recent + report.reservoir) * len(self._groups.members[group])
                self._servers[group].snapshot_often(held)
            fill = {"value": report.reservoir, "now": report.recent, "seen": report.seen}
            journal.write("replay/fill", part=part, **fill)
            if report.ages is not None:
                journal.write("replay/ages", part=part, **report.ages)
            if report.evicted_unseen or report.refused:
                self._after_snapshot(partial(self._enter_untrained, part, report))

    def _enter_untrained(self, part: int, report: FillReport) -> None:
        ledger = self._driver.ledger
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
