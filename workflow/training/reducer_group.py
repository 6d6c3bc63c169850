"""The reducers of a run: ranks that aggregate gradients but compute none."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from workflow.averaging.traits import Division
from workflow.config.schema import ReducerConfig
from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array
from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.runtime.dispatcher import STARTUP_S, UNLIMITED, DriverContext, on_actor_lost
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    ProcessInfo,
    RefList,
    actor_index,
    object_exists,
)
from workflow.training.carried import CarriedState
from workflow.training.protocols import Load
from workflow.votes.poll import majority

ESSENTIAL_S = 3.0  # for a late reducer without which training stands, if it holds no state


class ReducerGroup:
    """Starts and replaces reducers; implements `Auxiliaries`.

    Args:
        driver: The run's shared services.
        config: The reducer section of the config.
        start: Starts a reducer, or None if the learners aggregate.
        carried: The state of aggregation.
        division: How the reducers share the work.
    """

    def __init__(
        self,
        driver: DriverContext,
        config: ReducerConfig,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]] | None,
        carried: CarriedState,
        division: Division = Division.ANY_CHUNK,
    ) -> None:
        self._driver = driver
        self._config = config
        self._start = start
        self.carried = carried
        self.division = division
        self.wanted = start is not None
        self.nodes: list[ActorHandle] = []
        self.addresses: dict[ActorHandle, str] = {}
        self.step = 0  # for the journal
        self._moved: set[str] = set()
        self._responsive: set[ActorHandle] = set()
        self._saved: dict[int, Any] = {}  # references to a `reducer.use` class's state, by chunk
        count = config.count * config.replicas if self.wanted else 0
        for i in range(count):
            self._spawn(f"reducer-{i}" if count > 1 else "reducer")

    def ready(self) -> list[ActorHandle]:
        """Return the responsive reducers, ordered so that neighbours are in different replicas."""
        count = self._config.count
        return sorted(
            self._responsive, key=lambda node: divmod(actor_index(node.name), count)[::-1]
        )

    def chunk_owners(self, nodes: Sequence[ActorHandle]) -> tuple[tuple[int, ...], ...]:
        """Return the ranks of each fixed chunk's reducers, given all actors by rank."""
        owners: list[list[int]] = [[] for _ in range(self._config.count)]
        for rank, node in enumerate(nodes):
            if node.kind == "reducer":
                owners[self._chunk_of(node)].append(rank)
        return tuple(map(tuple, owners))

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Replace a failed reducer. Other actors are ignored."""
        if node in self.nodes:
            self._remove(node)
            self._driver.lost(node, error, step=self.step)
            self._spawn(node.name)

    def exclude(self, node: ActorHandle, why: str) -> None:
        """Remove a reducer for the rest of the run."""
        self._remove(node)
        self._driver.executor.kill(node)
        self._driver.journal.write("reducer/excluded", node=node.name, why=why, step=self.step)

    def move(self, node: ActorHandle, why: str) -> None:
        """Replace a reducer whose links fail. The second time, avoid its host or do without it."""
        returned = node.name in self._moved
        self._moved.add(node.name)
        no_room = returned and not self._driver.executor.exclude(node, whole_host=True).room
        alike = self.nodes  # the reducers that can do its work
        if self.division is Division.FIXED_CHUNKS:
            alike = [other for other in alike if self._chunk_of(other) == self._chunk_of(node)]
        if no_room and len(alike) > majority(self._config.replicas):
            self.exclude(node, why)
        else:
            self.lose(node, NodeLost(why))

    def wait_for(self, name: str) -> None:
        """Leave a late reducer out until it responds, and replace it if that takes too long."""
        for node in [node for node in self._responsive if node.name == name]:
            self._responsive.remove(node)
            essential = len(self._responsive) < majority(self._config.replicas)
            replaceable = essential and self._config.use is None
            self._driver.dispatcher.expect(
                self._driver.executor.about(node),
                lambda _, node=node: self._responded(node),  # type: ignore[misc]
                partial(self.lose, node),
                within_s=ESSENTIAL_S if replaceable else self._driver.patience_s,
            )

    def compare(self, gradients: Sequence[Any], take: Callable[[Array], None]) -> None:
        """Call `take` with the (k, k) relative distances of referenced gradients; inf if lost."""
        executor = self._driver.executor
        node = (self.ready() or self.nodes)[0]

        def again(error: BillowError) -> None:
            left = [*range(len(gradients))]
            if isinstance(error, PayloadLost):
                left = [i for i in left if object_exists(executor, gradients[i])]
            if len(left) == len(gradients):
                self.lose(node, error)
            self.compare([gradients[i] for i in left], partial(among_all, left))

        def among_all(left: list[int], distances: Array) -> None:
            table = np.full((len(gradients), len(gradients)), np.inf)
            table[np.ix_(left, left)] = distances
            take(table)

        call = executor.call(node, "distances", RefList(gradients))
        self._driver.dispatcher.expect(call, take, again, within_s=self._driver.patience_s)

    # ------------------------------------------------------------ checkpoints

    def shares(self) -> Sequence[Any]:
        return self.carried.moments()

    def state(self) -> dict[str, Any]:
        """Add the state of each `reducer.use` instance, since no single replica is trusted."""
        own = self.nodes if self._config.use else []
        calls = {node.name: self._driver.executor.call(node, "state").reference for node in own}
        return self.carried.state() | calls

    def load_state(self, saved: Load) -> None:
        count = self._config.count
        if not self._config.use:
            self.carried.load_state(saved, self._agreed_state(saved, chunk=0, chunks=1))
            return
        self.carried.load_state(saved, {})
        for chunk in range(count):
            state = self._agreed_state(saved, chunk=chunk, chunks=count)
            self._saved[chunk] = self._driver.executor.keep(state)
        for node in self.nodes:
            self._restore(node)

    def _agreed_state(self, saved: Load, *, chunk: int, chunks: int) -> Mapping[str, Array]:
        """Return the state that most replicas of a chunk saved, or an empty one."""
        of_single_reducer = saved("reducer") if chunks == 1 else {}
        indices = range(chunk, chunks * self._config.replicas, chunks)
        states = [saved(f"reducer-{i}") or of_single_reducer for i in indices]
        digests = [digest_of(state) for state in states]
        most, count = Counter(digests).most_common(1)[0]
        return states[digests.index(most)] if 2 * count > len(states) else {}

    # ------------------------------------------------------------ internals

    def _chunk_of(self, node: ActorHandle) -> int:
        return actor_index(node.name) % self._config.count

    def _spawn(self, name: str) -> None:
        assert self._start is not None
        node, call = self._start(name)
        self.nodes.append(node)
        self._driver.dispatcher.expect(
            call, partial(self._started, node), partial(self.lose, node), UNLIMITED
        )
        if self._saved:
            self._restore(node)

    def _restore(self, node: ActorHandle) -> None:
        call = self._driver.executor.call(node, "load_state", self._saved[self._chunk_of(node)])
        self._driver.dispatcher.expect(
            call,
            lambda _: None,
            on_actor_lost(partial(self.lose, node)),
            STARTUP_S,
            once_begun=True,
        )

    def _started(self, node: ActorHandle, about: ProcessInfo) -> None:
        self._driver.started(node, about)
        self.addresses[node] = about.address
        self._responded(node)

    def _responded(self, node: ActorHandle) -> None:
        if node in self.nodes:
            self._responsive.add(node)

    def _remove(self, node: ActorHandle) -> None:
        self.nodes.remove(node)
        self._responsive.discard(node)
        self.addresses.pop(node, None)
