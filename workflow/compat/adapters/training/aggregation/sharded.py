"""Sharded aggregation: each reducer sums a subset of the gradients, followed by an all-reduce.

    shards of gradients -> chunked partial sums -> all-reduce (workflow.averaging) -> update

All calls of a plan are submitted at once. Each runs when its inputs are ready, and data moves
between reducers without passing through the driver. Gradients outlive actors: if a reducer dies or
hangs, the others redo the step without it and produce the same update.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.averaging.plans import AllReducePlan, LinkCosts, execute_plan
from workflow.averaging.strategies import Averaging, Direct
from workflow.compat.adapters.training.aggregation.base import (
    Aggregator,
    StepGradients,
    drop_lost_gradients,
    exclude_gradients,
    remove_lost_reducer,
    start_reducer,
)
from workflow.compat.adapters.training.aggregation.link_probe import LinkProbe
from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList, object_exists
from workflow.training.stragglers import REMEMBERED, straggler_timeout
from workflow.types import Array, Update

FLOAT64 = 8  # bytes


@dataclass(eq=False)
class PartialSum:
    """A sum of chunks on one reducer, submitted only when its result is needed."""

    cell: int
    of: Sequence[Any]
    payload: Any = None


@dataclass(eq=False, kw_only=True)
class AggregationAttempt:
    """One attempt to aggregate a step. It is abandoned if a participant fails."""

    offered: StepGradients
    plan: AllReducePlan
    size: int | None  # elements per gradient; None until known
    began: float = field(default_factory=lambda: time.monotonic())  # [s]
    # pending calls, in dependency order
    open: list[ActorFuture] = field(default_factory=list)
    receipts: dict[int, Mapping[str, Any]] = field(default_factory=dict)  # by shard
    pieces: dict[int, tuple[Any, ...]] = field(default_factory=dict)  # chunk references by shard
    memory: dict[int, Any] = field(default_factory=dict)  # compression state; kept on success

    def cell(self, share: int) -> int:
        """Return a shard's own reducer, or a substitute while that one is unavailable."""
        members = self.plan.members
        return share if share in members else members[share % len(members)]


class ShardedAggregator(Aggregator):
    """Divides aggregation among several reducers.

    Supports the mean (`sums`), rules that weight gradients by comparing them (`compares`), and
    coordinate-wise rules (neither flag).
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        count: int,
        averaging: Averaging,
        quorum: int,
        compressed: bool = False,
        sums: bool = True,
        compares: bool = False,
        first: int = 0,
    ) -> None:
        """Start `count` reducers, numbered from `first`."""
        self.driver, self._start, self._averaging = driver, start, averaging
        self._quorum = quorum
        self._compressed, self._sums, self._compares = compressed, sums, compares
        self._memory: dict[int, Any] = {}  # references to each shard's compression state
        self._links: LinkCosts | None = None  # None until all reducers have started
        self._size: int | None = None  # elements per update
        self._there: set[int] = set()
        self._plan: tuple[object, AllReducePlan] | None = None  # and what it was made for
        self._attempt: AggregationAttempt | None = None
        self._waiting: StepGradients | None = None  # queued until a reducer is ready
        self._took_s: deque[float] = deque(maxlen=REMEMBERED)
        self._step = self._late = 0  # _late: timeouts in this step
        self._before: tuple[int, dict[int, Any]] = (-1, {})  # (step, _memory before it)
        self.nodes = [self._spawn(f"reducer-{first + i}") for i in range(count)]

    # ------------------------------------------------------------ membership

    def _spawn(self, name: str) -> ActorHandle:
        return start_reducer(self.driver, self._start, name, self.lose, self._joined)

    def _joined(self, node: ActorHandle) -> None:
        if node not in self.nodes:
            return
        self._there.add(self.nodes.index(node))
        if len(self._there) == len(self.nodes) and self._links is None:
            self._links = LinkCosts()
            LinkProbe(self.driver, self.nodes, measured=self._take_links, lose=self.lose)
        if self._waiting is not None:
            offered, self._waiting = self._waiting, None
            self.reduce(offered)

    def ready(self) -> Sequence[ActorHandle]:
        return [self.nodes[cell] for cell in sorted(self._there)]

    def _take_links(self, links: LinkCosts) -> None:
        self._links = links

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        if node not in self.nodes:
            return
        cell = self.nodes.index(node)
        self._there.discard(cell)
        remove_lost_reducer(self.driver, node, error, step=self._step)
        self.nodes[cell] = self._spawn(node.name)
        if self._attempt is not None and cell in self._attempt.plan.members:
            self._begin_again(self._attempt)

    def drop(self) -> None:
        """Abandon the current step, if any, and suspend the reducer that delayed it."""
        late = self._attempt.open if self._attempt else []
        for call in late:
            self.driver.inbox.forget(call)
        self._attempt = self._waiting = None
        if late:
            self._leave_alone(late[0].node)

    def close(self) -> None:
        """Kill all reducers without replacing them."""
        self.drop()
        nodes, self.nodes = self.nodes, []  # so that none of them is replaced
        for node in nodes:
            self.driver.host.kill(node)

    def watch(self) -> None:
        """Suspend a straggler and redo the step without it."""
        attempt = self._attempt
        if attempt is None or not attempt.open:
            return
        allowed_s = straggler_timeout(self._took_s) * 2**self._late  # all may have become slower
        if time.monotonic() - attempt.began < allowed_s or len(self._there) < 2:
            return
        self._late += 1
        silent = attempt.open[0].node  # the first pending call has all its inputs
        self.driver.journal.write("reducer/late", node=silent.name, step=self._step)
        self._leave_alone(silent)
        self._begin_again(attempt)

    def _leave_alone(self, node: ActorHandle) -> None:
        """Suspend a reducer until it responds, and replace it if that times out."""
        self._there.discard(self.nodes.index(node))
        self.driver.inbox.expect(
            self.driver.host.about(node),
            lambda _: self._joined(node),
            partial(self.lose, node),
            within_s=self.driver.patience_s,
        )

    # ------------------------------------------------------------ shards

    def reduce(self, offered: StepGradients, size: int | None = None) -> None:
        """Start aggregating. `size` is the majority's gradient length, passed on a retry."""
        self._step = offered.step
        if isinstance(offered.expected, Mapping) and offered.unverified:  # sums are not robust
            offered = exclude_gradients(offered, offered.unverified)
        if self._before[0] == offered.step:  # the update was lost and is being recomputed
            self._memory, self._before = self._before[1], (-1, {})
        if not self._there:
            self._waiting, self._attempt = offered, None
            return
        size = size or self._size
        how, links = self._averaging if self._sums else Direct(), self._links or LinkCosts()
        inputs = sorted(self._there), size, links
        if self._plan is None or self._plan[0] != inputs:
            self._plan = inputs, how.plan(inputs[0], size=FLOAT64 * (size or 0), links=links)
        plan = self._plan[1]
        attempt = self._attempt = AggregationAttempt(offered=offered, plan=plan, size=size)
        names = sorted(offered.expected)
        for share in range(min(len(self.nodes), len(names))):
            self._collect(attempt, share, names[share :: len(self.nodes)])
        if not names:
            self._judge(attempt)

    def _begin_again(self, attempt: AggregationAttempt, *, size: int | None = None) -> None:
        for call in attempt.open:
            self.driver.inbox.forget(call)
        self.reduce(attempt.offered, size or attempt.size)

    def _collect(self, attempt: AggregationAttempt, share: int, names: Sequence[str]) -> None:
        """Ask a shard's reducer to collect the named gradients."""
        offered, pieces = attempt.offered, attempt.plan.pieces
        expected, came = offered.expected, [name for name in names if name in offered.payloads]
        call = self._ask(
            attempt,
            attempt.cell(share),
            "collect",
            offered.step,
            RefList([offered.payloads[name] for name in came]),
            came,
            {name: expected[name] for name in names} if isinstance(expected, Mapping) else names,
            attempt.size,
            pieces,
            *([self._memory.get(share, {})] if self._compressed else []),
            payloads=pieces + self._compressed,
            take=partial(self._collected, attempt, share),
        )
        attempt.pieces[share] = call.payloads[:pieces]
        if self._compressed:
            attempt.memory[share] = call.payloads[-1]

    def _collected(
        self, attempt: AggregationAttempt, share: int, receipt: Mapping[str, Any]
    ) -> None:
        attempt.receipts[share] = receipt
        if len(attempt.receipts) == len(attempt.pieces):
            self._judge(attempt)

    def _judge(self, attempt: AggregationAttempt) -> None:
        """Decide from the shards' metadata whether to finish, retry or skip the step."""
        about = merge_shard_metadata(attempt)
        sizes = Counter(size for told in attempt.receipts.values() for size in told["sizes"])
        (most, count), (_, next_count) = [*sizes.most_common(2), (0, 0), (0, 0)][:2]
        if about["forged"]:
            self._decide(attempt, about, None)
        elif attempt.size is None and count > next_count > 0:  # each saw only its own shard
            self._begin_again(attempt, size=most)
        elif attempt.size is None and next_count:
            why = f"wrong shape: gradient sizes disagree, got {sorted(sizes)}"
            self._decide(attempt, about | {"used": [], "reason": why}, None)
        elif len(about["used"]) < self._quorum:
            why = f"quorum: {len(about['used'])} usable of {self._quorum} required"
            self._decide(attempt, about | {"used": [], "reason": why}, None)
        else:
            self._size = attempt.size or most
            self._conclude(attempt, about)

    # ------------------------------------------------------------ sums

    def _conclude(self, attempt: AggregationAttempt, about: Mapping[str, Any]) -> None:
        """Assemble the update from its chunks on the plan's first reducer."""
        out = about["out"]
        pieces, apart = (self._add_up(attempt), ()) if self._sums else self._apply(attempt, out)
        call = self._ask(
            attempt,
            attempt.plan.members[0],
            "conclude",
            attempt.offered.step,
            about,
            RefList(pieces),
            RefList(apart),
            payloads=1,
            take=lambda told: self._decide(attempt, {**about, **told}, call.payloads[0]),
        )

    def _apply(self, attempt: AggregationAttempt, out: int) -> tuple[Sequence[Any], Sequence[Any]]:
        """Apply the rule chunk by chunk, sending one chunk of every gradient to each reducer.

        `out` is the number of rejected gradients. Returns references to the update's chunks and to
        the gradients' distances within each chunk.
        """
        used = [share for share, told in sorted(attempt.receipts.items()) if told["used"]]
        offers = [
            RefList([attempt.pieces[share][piece] for share in used])
            for piece in range(attempt.plan.pieces)
        ]

        def all_pieces(method: str, *more: Any, payloads: int) -> list[tuple[Any, ...]]:
            owners = zip(attempt.plan.members, offers, strict=True)
            calls = [
                self._ask(attempt, o, method, of, *more, payloads=payloads) for o, of in owners
            ]
            return list(zip(*(call.payloads for call in calls), strict=True))

        if self._compares:
            products, apart = all_pieces("compare", payloads=2)
            shares = zip(attempt.plan.members, offers, self._buffers_by_chunk(attempt), strict=True)
            calls = [
                self._ask(attempt, owner, "weigh", of, RefList(products), out, *buffers, payloads=1)
                for owner, of, buffers in shares
            ]
            return [call.payloads[0] for call in calls], apart
        made, apart = all_pieces("judge", out, payloads=2)
        return made, apart

    def _buffers_by_chunk(self, attempt: AggregationAttempt) -> list[tuple[int, ...]]:
        """Return the number of buffer changes at the end of each chunk, as optional arguments."""
        counts = [n for receipt in attempt.receipts.values() for n in receipt.get("buffers", ())]
        left = statistics.median_low(counts or [0])
        size, pieces = self._size or 0, attempt.plan.pieces
        found: list[tuple[int, ...]] = []
        for piece in reversed(range(pieces)):
            here = min(left, size // pieces + (piece < size % pieces))  # as np.array_split cuts
            found.insert(0, (here,) if any(counts) else ())
            left -= here
        return found

    def _add_up(self, attempt: AggregationAttempt) -> list[Any]:
        """Submit the plan's calls and return the final chunks of its first member."""
        plan = attempt.plan
        held: dict[int, list[Any]] = {cell: [None] * plan.pieces for cell in plan.members}
        for share, sums in attempt.pieces.items():
            if attempt.receipts[share]["used"]:
                cell = attempt.cell(share)
                held[cell] = [
                    submit_sum(cell, [*pair]) for pair in zip(held[cell], sums, strict=True)
                ]
        first = plan.members[0]
        return [
            self._payload(attempt, piece) for piece in execute_plan(plan, held, submit_sum)[first]
        ]

    def _payload(self, attempt: AggregationAttempt, piece: Any) -> Any:
        """Return a reference to a chunk, first submitting the sums that it depends on."""
        if isinstance(piece, PartialSum):
            if piece.payload is None:
                values = [self._payload(attempt, value) for value in piece.of]
                call = self._ask(attempt, piece.cell, "add", RefList(values), payloads=1)
                piece.payload = call.payloads[0]
            return piece.payload
        return piece

    def _decide(self, attempt: AggregationAttempt, receipt: Mapping[str, Any], update: Any) -> None:
        self._attempt, self._late = None, 0
        self._took_s.append(time.monotonic() - attempt.began)
        if not receipt["reason"] and not receipt["forged"]:
            self._before = attempt.offered.step, self._memory
            self._memory = self._memory | attempt.memory
        if update is None:
            names = ("step", "heard", "missing", "suspects", "reason")
            nothing = Update(values=None, **{name: receipt[name] for name in names})
            update = self.driver.host.keep(nothing)
        attempt.offered.decided(receipt, update)

    # ------------------------------------------------------------ calls

    def _ask(
        self,
        attempt: AggregationAttempt,
        cell: int,
        method: str,
        *arguments: Any,
        payloads: int,
        take: Callable[[Mapping[str, Any]], None] = lambda told: None,
    ) -> ActorFuture:
        node = self.nodes[cell]
        call = self.driver.host.call(node, method, *arguments, payloads=payloads)
        attempt.open.append(call)

        def answered(told: Mapping[str, Any]) -> None:
            attempt.open.remove(call)
            take(told)

        return self.driver.inbox.expect(
            call, answered, partial(self._failed, attempt, node), within_s=self.driver.patience_s
        )

    def _failed(self, attempt: AggregationAttempt, node: ActorHandle, error: BillowError) -> None:
        """Handle a dead reducer, or redo the step if only an input was lost."""
        if not isinstance(error, PayloadLost):
            self.lose(node, error)
        elif attempt is self._attempt:
            attempt.offered = drop_lost_gradients(self.driver, attempt.offered, error)
            memory = self._memory.items()
            self._memory = {share: m for share, m in memory if object_exists(self.driver.host, m)}
            self._begin_again(attempt)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        return {f"compression/{share}": memory for share, memory in self._memory.items()}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        for share in range(len(self.nodes)):
            if memory := saved(f"compression/{share}"):
                self._memory[share] = self.driver.host.keep(memory)


def submit_sum(cell: int, values: Sequence[Any]) -> Any:
    """Return a deferred sum on reducer `cell`, ignoring None; return None if all are None."""
    there = [value for value in values if value is not None]
    return PartialSum(cell, there) if len(there) > 1 else there[0] if there else None


def merge_shard_metadata(attempt: AggregationAttempt) -> dict[str, Any]:
    """Merge the shards' result metadata into the format of a single reducer."""
    told = [attempt.receipts[share] for share in sorted(attempt.receipts)]
    heard = sorted(name for one in told for name in one["heard"])
    return {
        "step": attempt.offered.step,
        "heard": heard,
        "missing": sorted(set(attempt.offered.expected) - set(heard)),
        "used": sorted(name for one in told for name in one["used"]),
        "suspects": {name: why for one in told for name, why in one["suspects"].items()},
        "norms": {name: norm for one in told for name, norm in one["norms"].items()},
        "forged": [name for one in told for name in one["forged"]],
        "out": sum(one["out"] for one in told),
        "reason": "",
        "density": {
            f"share-{share}": told["density"]
            for share, told in attempt.receipts.items()
            if "density" in told
        },
        "plan": attempt.plan.kind,
        "reducers": list(attempt.plan.members),
    }
