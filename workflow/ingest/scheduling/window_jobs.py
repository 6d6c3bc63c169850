"""Make the calls to the window actors, and repeat them after a failure.

An actor keeps no frames between two calls, so its replacement needs nothing but the request.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from workflow.data.types import Array, Dropped, Member
from workflow.data.windows.division import Outline
from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.ingest import detached
from workflow.ingest.actors import packing
from workflow.ingest.actors.window_actor import WindowActor
from workflow.ingest.messages import Pack, SampleResult, WindowOrder, WindowReply, WindowRequest
from workflow.ingest.sample_table import SampleTable
from workflow.runtime.dispatcher import UNLIMITED, DriverContext
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    SharedArgument,
    object_exists,
)


@dataclass(frozen=True, kw_only=True)
class PreparedFrames:
    """The frames that the transform actors have made of one iteration.

    Attributes:
        packs: Their lists, by holder of windows.
        boxes: Their indices.
        outline: Of all of them, if the readers made one.
        shards: The replay shard of each box, by index.
        held_out: Whether the iteration is for validation.
        member: Its simulation, in an ensemble.
        begins_turn: Whether that simulation's windows start anew; see `BoxChoice`.
    """

    packs: Sequence[Pack]
    boxes: Sequence[int]
    outline: Outline | None
    shards: Mapping[int, int]
    held_out: bool
    member: Member | None = None
    begins_turn: bool = False


@dataclass(eq=False)
class OrderedResult:
    """The samples of one iteration. A frame that was lost with its machine is not listed.

    Attributes:
        frames: What they are made of.
        done: Called whenever an actor has added samples.
        before: Returns the state of the time windows that a run which rereads it must start from.
            It is valid once all earlier results are complete.
        is_complete: Whether the remaining fields are final.
    """

    frames: PreparedFrames
    done: Callable[[], None]
    before: Callable[[], Mapping[str, Array]] | None = None
    is_complete: bool = False
    tables: list[SampleTable] = field(default_factory=list)
    packs: list[Pack] = field(default_factory=list)
    dropped: list[Dropped] = field(default_factory=list)
    kept_bytes: int = 0
    compute_s: float = 0.0

    def add(self, part: SampleResult, pack: Pack) -> None:
        """Add the outcome of some frames."""
        if part.made:
            self.tables.append(part.made)
            self.packs.append(pack)
        self.dropped += part.dropped
        self.kept_bytes += part.kept_bytes
        self.compute_s += part.compute_s


@dataclass(eq=False, kw_only=True)
class WindowJob:
    """One call to a window actor.

    Attributes:
        actor: Its index.
        request: What it is to do.
        lists: The frames for each of the request's orders; see `detached.fetch_list`.
        results: Those that receive the samples of each order.
        windows: The shared state of the time windows, if the request has tracks.
        reply: Set when the call has succeeded.
        earlier_tracks: Then a reference to the tracks after each order but the last.
    """

    actor: int
    request: WindowRequest
    lists: Sequence[Sequence[Any]]
    results: Sequence[OrderedResult]
    windows: SharedArgument | None = None
    reply: WindowReply | None = None
    earlier_tracks: Any = None


class WindowActors:
    """The window actors of a run. Each starts when it is first needed.

    Args:
        driver: The run's shared services.
        arguments: Those of `WindowActor`.
        timeout_s: Timeout for the work on one iteration.

    Attributes:
        started: The actors, by index.
    """

    def __init__(
        self, driver: DriverContext, arguments: Mapping[str, Any], *, timeout_s: float
    ) -> None:
        self._driver = driver
        self._executor = driver.executor
        self._arguments = arguments
        self._timeout_s = timeout_s
        self.started: dict[int, ActorHandle] = {}

    def run(self, jobs: Sequence[WindowJob], done: Callable[[], None]) -> None:
        """Send jobs, of which there must be some, and call `done` after the last has succeeded."""
        pending = set(jobs)

        def finished(job: WindowJob) -> None:
            pending.remove(job)
            if not pending:
                done()

        for job in jobs:
            self._send(job, partial(finished, job))

    def _send(self, job: WindowJob, done: Callable[[], None]) -> None:
        if job.actor not in self.started:
            self._start(job.actor)
        orders = job.request.orders
        call = self._executor.call(
            self.started[job.actor],
            "process",
            job.request,
            job.windows,
            *map(detached.concatenated, job.lists),
            payloads=1 + sum(map(_payloads, orders)),
        )
        self._driver.dispatcher.expect(
            call,
            partial(self._on_completed, job, done, call),
            partial(self._on_failed, job, done, call.node),
            within_s=self._timeout_s * len(orders),
        )

    def _start(self, index: int) -> None:
        node, call = self._executor.start(f"window-{index}", "window", WindowActor, self._arguments)
        self.started[index] = node
        started = partial(self._driver.started, node, joins=False)
        # Its first job has a deadline, and fails if the start does.
        self._driver.dispatcher.expect(call, started, lambda error: None, UNLIMITED)

    def _on_completed(
        self, job: WindowJob, done: Callable[[], None], call: ActorFuture, reply: WindowReply
    ) -> None:
        payloads = iter(call.payloads)
        job.reply = reply
        job.earlier_tracks = next(payloads)
        for order, part, result in zip(job.request.orders, reply.results, job.results, strict=True):
            own = [*islice(payloads, _payloads(order))]
            result.add(part, packing.unpack(self._executor, part, own, job.request.sources))
        done()

    def _on_failed(
        self, job: WindowJob, done: Callable[[], None], node: ActorHandle, error: BillowError
    ) -> None:
        """Repeat a job without the lists that were lost, or else on a replacement of its actor."""
        if not isinstance(error, NodeLost):
            raise error
        lists = job.lists
        if isinstance(error, PayloadLost):
            job.lists = [[*filter(self._exists, entries)] for entries in lists]
        has_lost_lists = _count(job.lists) < _count(lists)
        if not has_lost_lists and self.started[job.actor] is node:  # or another job replaced it
            self._driver.lost(node, error)
            self._start(job.actor)
        self._send(job, done)

    def _exists(self, entry: Any) -> bool:
        return object_exists(self._executor, detached.reference_of(entry))


def _payloads(order: WindowOrder) -> int:
    return len(order.groups) + order.slots


def _count(lists: Sequence[Sequence[Any]]) -> int:
    return sum(map(len, lists))
