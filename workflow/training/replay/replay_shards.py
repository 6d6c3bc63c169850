"""Keep a replay server running, and give a replacement the contents of the one that died.

Its shards are deterministic, so a snapshot and the calls made since then reproduce them exactly.
Both are object references, which outlive the actor but not its machine. Without them, the shards go
back to the newest checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from workflow.data.types import Array
from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.runtime.dispatcher import UNLIMITED, DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle

MAX_LOG = 2000  # insertions and batches between two snapshots
OFTEN = 8  # snapshots while a shard of references receives as many samples as it holds
SPACING_S = 1.0  # between them in a fast stream: Ray registers each reference of each snapshot
REVISIT_EVERY = 4  # snapshots; see `ShardSupervisor.call`

REPEAT_S = 0.2  # allowed for each of them when a replacement repeats them


@dataclass(eq=False, kw_only=True)
class ShardCall:
    """A call that can be repeated. Its handlers run at most once."""

    method: str
    arguments: Sequence[Any]
    take: Callable[[Any, Sequence[Any]], None] | None  # receives the result and its payloads
    payloads: int = 0
    samples: int = 0  # that it inserts
    steps: int = 0  # that it draws for
    lost: Callable[[BillowError], None] | None = None  # called if an argument is gone
    snapshot: Any = None  # reference to the shard's state just before this call


class ShardSupervisor:
    """Makes the calls to one replay server.

    Args:
        driver: The run's shared services.
        start: Starts the actor.
        capacity: Samples between two snapshots. With 0, none are taken.
        checkpointed: Returns the server's state in the newest checkpoint, or an empty mapping.

    Attributes:
        generation: Counts the restorations. Results from before the last one are ignored.
    """

    def __init__(
        self,
        driver: DriverContext,
        start: Callable[[], tuple[ActorHandle, ActorFuture]],
        *,
        capacity: int,
        checkpointed: Callable[[], Mapping[str, Array]],
    ) -> None:
        self._driver = driver
        self._start = start
        self._capacity = capacity
        self._checkpointed = checkpointed
        self._snapshot: Any = None
        self._snapshots = 0  # requested so far
        self._snapshot_at = -SPACING_S  # on the dispatcher's clock
        self._log: list[ShardCall] = []
        self._samples = self._calls = 0  # since the last snapshot was requested
        self._backlog = 0  # repeated work that precedes new calls
        self.generation = 0
        self._restorable = bool(capacity)  # whether the snapshot and the log are complete
        self._by_reference = False
        self.rewound = False  # whether it ever went back to a checkpoint
        self.node = self._spawn()

    def call(self, call: ShardCall) -> None:
        """Make a call, and repeat it on any replacement.

        For each result in which an actor returns a borrowed reference, Ray keeps a record in that
        actor, until the actor drops the reference or receives it as an argument again. Frames stay
        in a reservoir ever longer, so the shard is regularly sent its last snapshot.
        """
        if self._snapshot_due():
            self._snapshot_at = self._driver.dispatcher.now()
            self._snapshots += 1
            is_revisit_due = self._snapshots % REVISIT_EVERY == 0
            if self._by_reference and self._snapshot is not None and is_revisit_due:
                self._driver.executor.call(self.node, "revisit", self._snapshot)
            call.snapshot = self._driver.executor.call(self.node, "state").reference
            self._samples = self._calls = 0
        self._samples += call.samples
        self._calls += max(1, call.steps)
        self._log.append(call)
        self._send(call)

    def _snapshot_due(self) -> bool:
        is_recent = self._driver.dispatcher.now() < self._snapshot_at + SPACING_S
        samples = self._capacity * (OFTEN if self._by_reference and is_recent else 1)
        return bool(self._capacity) and (self._samples >= samples or self._calls >= MAX_LOG)

    def snapshot_often(self, held: int) -> None:
        """Adapt to a shard that holds `held` samples by reference.

        Its snapshots are small, but they and the log keep evicted frames alive.
        """
        if not self._capacity:
            self._calls = MAX_LOG  # the log is incomplete, so take a snapshot at once
        self._capacity = max(1, held // OFTEN)
        self._by_reference = True

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Load a checkpoint's state, and then repeat the calls since the last snapshot."""
        self._snapshot = self._driver.executor.keep(state)
        self._restore()
        if not self._restorable:
            self._snapshot = None

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Replace the actor, unless that has happened already."""
        if node is not self.node:
            return
        self._driver.lost(node, error)
        self.node = self._spawn()
        if self._restorable or not self._rewind():
            self._restore()

    def _spawn(self) -> ActorHandle:
        node, call = self._start()
        started = partial(self._driver.started, node)
        self._driver.dispatcher.expect(
            call, started, on_actor_lost(partial(self.lose, node)), UNLIMITED
        )
        return node

    def _restore(self) -> None:
        self.generation += 1
        if self._snapshot is not None:
            self._send(
                ShardCall(
                    method="load_state", arguments=[self._snapshot], take=None, lost=self._fall_back
                )
            )
        for call in self._log:
            call.snapshot = None
            self._send(call)

    def _fall_back(self, error: BillowError) -> None:
        """Use the newest checkpoint instead of a snapshot that was lost with its machine."""
        self._driver.journal.write("sample/lost", node=self.node.name, why=str(error))
        self._snapshot = None
        self._rewind()

    def _rewind(self) -> bool:
        """Load the newest checkpoint and repeat only the pending calls. False if there is none."""
        if state := self._checkpointed():
            self.rewound = True
            self._log = [call for call in self._log if call.take is not None]
            self.load_state(state)
        return bool(state)

    def _send(self, call: ShardCall) -> None:
        host = self._driver.executor
        future = host.call(self.node, call.method, *call.arguments, payloads=call.payloads)
        completed = partial(self._completed, self.generation, call, future)
        self._backlog += call.take is None and max(1, call.steps)
        allowed_s = self._driver.patience_s + REPEAT_S * self._backlog
        self._driver.dispatcher.expect(future, completed, completed, within_s=allowed_s)

    def _completed(
        self, generation: int, call: ShardCall, future: ActorFuture, result: Any
    ) -> None:
        if generation != self.generation:
            return
        gone = isinstance(result, PayloadLost)
        if isinstance(result, NodeLost) and not gone:
            self.lose(future.node, result)
            return
        if call in self._log and (gone or not (self._restorable or call.snapshot is not None)):
            self._log.remove(call)
        if gone and call.lost is not None:
            call.lost(result)
            if call.samples and call.take is None and self._snapshot is None:
                self._rewind()  # the log alone cannot restore it
            return
        if isinstance(result, BillowError):
            raise result
        if call.snapshot is not None and call in self._log:  # calls run in order: it is complete
            self._snapshot = call.snapshot
            call.snapshot = None
            self._restorable = True
            del self._log[: self._log.index(call)]
        take = call.take
        call.take = None
        if take is not None:
            self._backlog = 0
            take(result, future.payloads)
