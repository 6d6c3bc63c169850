"""Several reducers: each adds up a share of the offers, then they add up pieces among themselves.

    shares -> sums, in pieces -> as the plan says (workflow/averaging) -> the mean -> one update

All calls of a plan are made at once: a reducer begins with a piece when what it needs is there, and
values go from one to the next without passing the driver. Offers outlive everybody: when a reducer
is lost or stands still, the others begin again without it, and the update is the same.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.aggregation.base import (
    Aggregator,
    StepGradients,
    drop_lost_gradients,
    exclude_gradients,
    remove_lost_reducer,
    start_reducer,
)
from workflow.aggregation.link_probe import LinkProbe
from workflow.averaging.plans import AllReducePlan, LinkCosts, execute_plan
from workflow.averaging.strategies import Averaging, Direct
from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList, object_exists
from workflow.types import Array, Update

FLOAT64 = 8  # bytes
FIRST_S = 20.0  # patience with a reducer in the first step
LEAST_S = 0.5  # later, at least
SPREADS = 10  # and the median of the last steps, and so many times their usual distance from it
REMEMBERED = 50  # steps


@dataclass(eq=False)
class PartialSum:
    """A piece that a reducer will have; it is asked for once somebody needs it."""

    cell: int
    of: Sequence[Any]
    payload: Any = None


@dataclass(eq=False, kw_only=True)
class AggregationAttempt:
    """One way to an update; given up when somebody is lost on it."""

    offered: StepGradients
    plan: AllReducePlan
    size: int | None  # of an offer [values]; None: not known yet
    began: float = field(default_factory=time.monotonic)  # [s]
    # in the order in which they can be answered
    open: list[ActorFuture] = field(default_factory=list)
    receipts: dict[int, Mapping[str, Any]] = field(default_factory=dict)  # of each share
    pieces: dict[int, tuple[Any, ...]] = field(default_factory=dict)  # payloads, of each share
    memory: dict[int, Any] = field(default_factory=dict)  # counts once there is an update

    def cell(self, share: int) -> int:
        """The reducer of a share: its own, or another while that is not there."""
        members = self.plan.members
        return share if share in members else members[share % len(members)]


class ShardedAggregator(Aggregator):
    """For the mean, which is made of `sums`, for a rule that looks at each value by itself, and for
    one that `compares` offers and weighs them.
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
        """They are named from the number `first` on."""
        self.driver, self._start, self._averaging = driver, start, averaging
        self._quorum = quorum
        self._compressed, self._sums, self._compares = compressed, sums, compares
        self._memory: dict[int, Any] = {}  # payloads: what each share left out
        self._links: LinkCosts | None = None  # until all are there
        self._size: int | None = None  # values of an update
        self._there: set[int] = set()
        self._attempt: AggregationAttempt | None = None
        self._waiting: StepGradients | None = None  # for the first reducer
        self._took_s: deque[float] = deque(maxlen=REMEMBERED)
        self._step = self._late = 0  # how often somebody was late in this step
        self._before: tuple[int, dict[int, Any]] = (-1, {})  # a step, and the memory before it
        self.nodes = [self._spawn(f"reducer-{first + i}") for i in range(count)]

    # ------------------------------------------------------------ who is there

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
        """Give up the step that is under way, if there is one. Who is late with it is let be."""
        late = self._attempt.open if self._attempt else []
        for call in late:
            self.driver.inbox.forget(call)
        self._attempt = self._waiting = None
        if late:
            self._leave_alone(late[0].node)

    def close(self) -> None:
        """Take all of them down, for good."""
        self.drop()
        nodes, self.nodes = self.nodes, []  # so that none of them is replaced
        for node in nodes:
            self.driver.host.kill(node)

    def watch(self) -> None:
        """Who stands still is left out until it answers; if it does not, it is taken down."""
        attempt = self._attempt
        if attempt is None or not attempt.open:
            return
        allowed_s = straggler_timeout(self._took_s) * 2**self._late  # all may have become slower
        if time.monotonic() - attempt.began < allowed_s or len(self._there) < 2:
            return
        self._late += 1
        silent = attempt.open[0].node  # all that this call needs is there
        self.driver.journal.write("reducer/late", node=silent.name, step=self._step)
        self._leave_alone(silent)
        self._begin_again(attempt)

    def _leave_alone(self, node: ActorHandle) -> None:
        """Until it answers; if it never does, it is taken down."""
        self._there.discard(self.nodes.index(node))
        self.driver.inbox.expect(
            self.driver.host.about(node),
            lambda _: self._joined(node),
            partial(self.lose, node),
            within_s=self.driver.patience_s,
        )

    # ------------------------------------------------------------ shares

    def reduce(self, offered: StepGradients, size: int | None = None) -> None:
        """With the `size` of an offer, where most have one and nobody knows it yet."""
        self._step = offered.step
        if isinstance(offered.expected, Mapping) and offered.unverified:  # sums stand no lie
            offered = exclude_gradients(offered, offered.unverified)
        if self._before[0] == offered.step:  # its update was lost, and is made again
            self._memory, self._before = self._before[1], (-1, {})
        if not self._there:
            self._waiting, self._attempt = offered, None
            return
        size = size or self._size
        how, links = self._averaging if self._sums else Direct(), self._links or LinkCosts()
        plan = how.plan(sorted(self._there), size=FLOAT64 * (size or 0), links=links)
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
        """Have the offers of some learners, or parts, added up."""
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
        """Whether what has come makes an update."""
        about = merge_shard_metadata(attempt)
        sizes = Counter(size for told in attempt.receipts.values() for size in told["sizes"])
        (most, count), (_, next_count) = [*sizes.most_common(2), (0, 0), (0, 0)][:2]
        if about["forged"]:
            self._decide(attempt, about, None)
        elif attempt.size is None and count > next_count > 0:  # each knew of its own share only
            self._begin_again(attempt, size=most)
        elif attempt.size is None and next_count:
            why = f"wrong shape: offers disagree on it, got {sorted(sizes)} values"
            self._decide(attempt, about | {"used": [], "reason": why}, None)
        elif len(about["used"]) < self._quorum:
            why = f"quorum: {len(about['used'])} usable of {self._quorum} wanted"
            self._decide(attempt, about | {"used": [], "reason": why}, None)
        else:
            self._size = attempt.size or most
            self._conclude(attempt, about)

    # ------------------------------------------------------------ sums

    def _conclude(self, attempt: AggregationAttempt, about: Mapping[str, Any]) -> None:
        """Make an update of all pieces, in the first of the reducers."""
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
        """A piece of all offers goes to each reducer, which makes the same piece of the update.

        And tells how far apart they are in it. So many offers are `out`.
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
            return all_pieces("weigh", RefList(products), out, payloads=1)[0], apart
        made, apart = all_pieces("judge", out, payloads=2)
        return made, apart

    def _add_up(self, attempt: AggregationAttempt) -> list[Any]:
        """Make the calls of the plan; the pieces that its first member has in the end."""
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
        """Of a piece; sums that it needs are asked for before."""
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
        """A reducer is lost; or it lives, and what it needed was lost with another one."""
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


def straggler_timeout(took_s: Sequence[float]) -> float:
    """For a step, by what the last ones took: median and absolute deviations from it. [s]

    Half as long again at least: the first few say little of how far they may differ.
    """
    if not took_s:
        return FIRST_S
    usual = statistics.median(took_s)
    spread = statistics.median(abs(one - usual) for one in took_s)
    return max(LEAST_S, 1.5 * usual, usual + SPREADS * spread)


def submit_sum(cell: int, values: Sequence[Any]) -> Any:
    """The sum of what is there, made by a reducer; None if nothing is."""
    there = [value for value in values if value is not None]
    return PartialSum(cell, there) if len(there) > 1 else there[0] if there else None


def merge_shard_metadata(attempt: AggregationAttempt) -> dict[str, Any]:
    """What the reducers of all shares tell, as one reducer would."""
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
