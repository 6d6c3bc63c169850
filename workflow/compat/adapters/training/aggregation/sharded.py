"""Sharded aggregation: each reducer sums a subset of the gradients, followed by an all-reduce.

    shards of gradients -> chunked partial sums -> all-reduce (workflow.averaging) -> update

The reducers are called one after the other.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.averaging.plans import AllReducePlan, LinkCosts, execute_plan
from workflow.averaging.strategies import Averaging, Direct
from workflow.compat.adapters.training.aggregation.base import (
    ActorAggregator,
    Start,
    StepGradients,
    exclude_gradients,
    wait_for,
)
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.stragglers import straggler_timeout as straggler_timeout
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


@dataclass(frozen=True, kw_only=True)
class Sharding:
    """How reducers share the work; see `ShardedAggregator`."""

    averaging: Averaging
    quorum: int
    compressed: bool
    sums: bool
    compares: bool


class ShardedAggregator(ActorAggregator):
    """Divides aggregation among `count` reducers, which are numbered from `first`.

    Supports the mean (`sums`), rules that weight gradients by comparing them (`compares`), and
    coordinate-wise rules (neither flag).
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        start: Start,
        count: int,
        averaging: Averaging,
        quorum: int,
        compressed: bool = False,
        sums: bool = True,
        compares: bool = False,
        first: int = 0,
    ) -> None:
        super().__init__(driver, start, [f"reducer-{first + i}" for i in range(count)])
        self._sharding = Sharding(
            averaging=averaging, quorum=quorum, compressed=compressed, sums=sums, compares=compares
        )
        self._residuals: dict[str, Any] = {}

    def _aggregate(self, offered: StepGradients) -> tuple[Mapping[str, Any], Update]:
        gradients = {
            name: self.driver.executor.fetch(ref) for name, ref in offered.payloads.items()
        }
        reducers = [_Proxy(partial(self._call, node)) for node in self.nodes]
        fetched = replace(offered, payloads=gradients)
        return aggregate_in_shards(reducers, fetched, self._sharding, self._residuals)

    def _call(self, node: ActorHandle, method: str, *arguments: Any) -> Any:
        return wait_for(self.driver, self.driver.executor.call(node, method, *arguments), self.lose)

    def state(self) -> dict[str, Any]:
        return {key: self.driver.executor.keep(arrays) for key, arrays in self._residuals.items()}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        keys = (f"compression/{share}" for share in range(len(self.nodes)))
        self._residuals = {key: saved(key) for key in keys if saved(key)}


@dataclass(frozen=True)
class _Proxy:
    """Passes the calls of any method to a function."""

    call: Callable[..., Any]

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self.call, method)


def aggregate_in_shards(
    reducers: Sequence[Any], offered: StepGradients, sharding: Sharding, residuals: dict[str, Any]
) -> tuple[Mapping[str, Any], Update]:
    """Return the metadata and the update of one step.

    Args:
        reducers: Objects with the methods of `Averager`.
        offered: The step, with gradients in place of references.
        sharding: How the reducers share the work.
        residuals: The state of compression, which this updates unless the step is skipped.
    """
    if isinstance(offered.expected, Mapping):  # sums are not robust
        offered = exclude_gradients(offered, offered.unverified)
    sizes = Counter(gradient.values.size for gradient in offered.payloads.values())
    (size, count), (_, next_count) = [*sizes.most_common(2), (0, 0), (0, 0)][:2]
    averaging = sharding.averaging if sharding.sums else Direct()
    plan = averaging.plan(range(len(reducers)), size=FLOAT64 * size, links=LinkCosts())
    attempt = AggregationAttempt(offered=offered, plan=plan, size=size)
    _collect(reducers, attempt, residuals if sharding.compressed else None)

    about = merge_shard_metadata(attempt)
    if about["forged"]:
        return _without_update(about)
    if count == next_count > 0:
        why = f"wrong shape: gradient sizes disagree, got {sorted(sizes)}"
        return _without_update(about | {"used": [], "reason": why})
    if len(about["used"]) < sharding.quorum:
        why = f"quorum: {len(about['used'])} usable of {sharding.quorum} required"
        return _without_update(about | {"used": [], "reason": why})

    distances: Sequence[Array] = ()
    if sharding.sums:
        pieces = _add_up(reducers, attempt)
    else:
        pieces, distances = _apply_rule(reducers, attempt, about["out"], sharding.compares)
    metadata, update = reducers[0].conclude(offered.step, about, pieces, distances)
    if not metadata["reason"]:
        residuals.update({f"compression/{i}": state for i, state in attempt.memory.items()})
    return {**about, **metadata}, update


def _collect(
    reducers: Sequence[Any], attempt: AggregationAttempt, residuals: Mapping[str, Any] | None
) -> None:
    """Have each reducer check its share of the gradients, and cut it into chunks."""
    offered = attempt.offered
    all_names = sorted(offered.expected)
    for share, reducer in enumerate(reducers[: len(all_names)]):
        names = all_names[share :: len(reducers)]
        present = [name for name in names if name in offered.payloads]
        gradients = [offered.payloads[name] for name in present]
        expected: Any = names
        if isinstance(offered.expected, Mapping):
            expected = {name: offered.expected[name] for name in names}
        memory = [] if residuals is None else [residuals.get(f"compression/{share}", {})]
        attempt.receipts[share], *pieces = reducer.collect(
            offered.step, gradients, present, expected, attempt.size, attempt.plan.pieces, *memory
        )
        if memory:
            attempt.memory[share] = pieces.pop()
        attempt.pieces[share] = tuple(pieces)


def _add_up(reducers: Sequence[Any], attempt: AggregationAttempt) -> list[Any]:
    """Return the chunks of the sum, as the plan's first member would hold them."""

    def value_of(piece: Any) -> Any:
        if not isinstance(piece, PartialSum):
            return piece
        if piece.payload is None:
            _, piece.payload = reducers[piece.cell].add([value_of(addend) for addend in piece.of])
        return piece.payload

    plan = attempt.plan
    held: dict[int, Sequence[Any]] = {cell: [None] * plan.pieces for cell in plan.members}
    held |= {i: pieces for i, pieces in attempt.pieces.items() if attempt.receipts[i]["used"]}
    return [value_of(piece) for piece in execute_plan(plan, held, submit_sum)[plan.members[0]]]


def _apply_rule(
    reducers: Sequence[Any], attempt: AggregationAttempt, rejected: int, compares: bool
) -> tuple[list[Any], list[Array]]:
    """Return the chunks of the update, and the gradients' squared distances within each."""
    used = [pieces for i, pieces in attempt.pieces.items() if attempt.receipts[i]["used"]]
    work = [(reducer, [pieces[i] for pieces in used]) for i, reducer in enumerate(reducers)]
    if not compares:
        judged = [reducer.judge(chunk, rejected) for reducer, chunk in work]
        return [piece for _, piece, _ in judged], [distances for _, _, distances in judged]
    compared = [reducer.compare(chunk) for reducer, chunk in work]
    products = [gram for _, gram, _ in compared]
    pieces = [
        reducer.weigh(chunk, products, rejected, *buffers)[1]
        for (reducer, chunk), buffers in zip(work, _buffers_by_chunk(attempt), strict=True)
    ]
    return pieces, [distances for _, _, distances in compared]


def _buffers_by_chunk(attempt: AggregationAttempt) -> list[tuple[int, ...]]:
    """Return the number of buffer changes at the end of each chunk, as optional arguments."""
    counts = [n for receipt in attempt.receipts.values() for n in receipt.get("buffers", ())]
    left = statistics.median_low(counts or [0])
    size, pieces = attempt.size or 0, attempt.plan.pieces
    found: list[tuple[int, ...]] = []
    for piece in reversed(range(pieces)):
        here = min(left, size // pieces + (piece < size % pieces))  # as np.array_split cuts
        found.insert(0, (here,) if any(counts) else ())
        left -= here
    return found


def _without_update(metadata: Mapping[str, Any]) -> tuple[Mapping[str, Any], Update]:
    names = ("step", "heard", "missing", "suspects", "reason")
    return metadata, Update(values=None, **{name: metadata[name] for name in names})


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
