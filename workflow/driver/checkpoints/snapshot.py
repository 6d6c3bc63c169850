"""Take a consistent snapshot of a run's data while the run continues, and write it in a thread.

The driver copies its counters, ledger, stream position and validation samples at once, and requests
the state of the replay shards. Actors execute calls in order, so their states refer to the same
moment although the run continues. A background thread writes the files, except those of stored
frames and of large replay buffers, which are written on the nodes of the replay shards; see
`workflow.driver.checkpoints.shard_io`.

Replay may have taken its part earlier; see `workflow.training.replay.snapshot`. Otherwise the
shards receive no new calls until their pending ones complete, which pauses neither the simulation
nor its readers. If the previous checkpoint is still being written, a run on Ray takes the next one
later. An inline run waits, so that the steps of its checkpoints do not depend on the disk.
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.data.arrays.stored import LOST
from workflow.data.recipes import BatchRecipe
from workflow.data.types import Array, Batch
from workflow.driver.checkpoints.data_path import DataPath
from workflow.driver.checkpoints.shard_io import ShardIO
from workflow.driver.phase import Phase
from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import STARTUP_S, TURN_S
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.state.checkpoint import encode_json
from workflow.state.ledger import LedgerTable
from workflow.system.prefixes import with_prefixes
from workflow.system.tracebacks import describe_error
from workflow.training.replay.snapshot import ReplaySnapshot

log = logging.getLogger(__name__)

STATE_TIMEOUT_S = 60.0  # least timeout for the state of a replay shard or reducer
ATTEMPTS = 3  # at the final checkpoint
LOADS_STATE = frozenset({"load_state", "load_stages"})  # methods of actors


@dataclass(eq=False, kw_only=True)
class DataSnapshot:
    """The data of a run at one moment. Its object references may still be pending."""

    step: int
    replay: Mapping[int, Any]  # references to the replay servers' states, by their first shard
    batches: Mapping[str, Any]  # references to prefetched batches, by "step/micro-batch"
    moments: Mapping[str, Array]  # of the last step's batches
    statistics: Mapping[str, Array]  # all that replay has
    ledger: Mapping[str, Array]
    held_out: Mapping[str, Array]
    plain: Mapping[str, Any]  # see `data_state`
    nodes: Mapping[str, Any] = field(default_factory=dict)  # references to the states of reducers
    ordered: Callable[[], Mapping[str, Array]] = dict  # see `InFlight.ordered_state`
    wait_s: float = 0.0  # how long training paused
    waiting: set[ActorFuture | str] = field(default_factory=set)  # what has yet to arrive

    def arrays(self, fetch: Callable[[Any], Any]) -> dict[str, Array]:
        """Resolve the references with `fetch`, and return all arrays under their stored names."""
        groups = {name: fetch(state) for name, state in self.nodes.items()}
        servers = map(fetch, self.replay.values())
        groups["replay"] = {name: array for state in servers for name, array in state.items()}
        for name, batch in self.batches.items():
            groups[f"batches/{name}"] = batch_to_arrays(fetch(batch))
        groups["statistics"] = self.statistics
        groups["held_out"] = self.held_out
        groups["ledger"] = self.ledger
        return {**with_prefixes(groups), **self.ordered()}


class SnapshotWriter[Snapshot: DataSnapshot](ABC):
    """Takes the checkpoints of one run. A subclass says when they are due, and what they add.

    Args:
        data: The parts whose state is saved.
        totals: Returns the run's times and its counts of faults, as entries of resume.json.
        inline: Whether all actors run in the driver's thread.

    Attributes:
        error: Why the last checkpoint was not written, or is incomplete.
    """

    def __init__(
        self, data: DataPath, totals: Callable[[], Mapping[str, Any]], *, inline: bool
    ) -> None:
        self._data = data
        self._totals = totals
        self._inline = inline
        self._executor = data.driver.executor
        self._dispatcher = data.driver.dispatcher
        self._journal = data.driver.journal
        self._feed = data.feed
        self._shard_io = ShardIO(self._executor)
        self._timeout_s = max(STATE_TIMEOUT_S, data.driver.patience_s)
        self._due_at: float | None = None  # time.monotonic()
        self._snapshot: Snapshot | None = None  # while it waits for the states of actors
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._writing: Future[None] | None = None
        self._refused = False  # the last checkpoint failed, and another attempt may succeed
        self._lacked_frames = False  # that was because some were lost with their machine
        self.error = ""

    def due(self) -> bool:
        """Return whether a checkpoint is due and none is in progress; new work must then wait."""
        return self._overdue() and not self._busy()

    def phase(self) -> Phase:
        """Return what a due checkpoint waits for, or TRAIN if none holds up training."""
        if not self.due():
            return Phase.TRAIN
        return Phase.SNAPSHOT if self._can_take() else Phase.FINISH_STEP

    def turn(self) -> None:
        """Take a due checkpoint once no training step or shard call is pending."""
        if self._writing is not None:
            must_wait = self._inline and self._overdue()
            if must_wait or self._writing.done():
                self.wait()
        if self.phase() is not Phase.SNAPSHOT:
            return
        self._due_at = self._due_at or time.monotonic()
        is_taken = self._feed.snapshot_for(self._data.training.steps) is not None
        if is_taken or not self._dispatcher.waits_for(self._feed.servers):
            self._take(final=False)

    def finish(self) -> None:
        """Write the final checkpoint of a stopped run. On failure, `error` holds the reason."""
        self._complete_snapshot()  # of the previous checkpoint
        self.wait()
        self.error = "no learner or replay shard delivered its state"
        for _ in range(ATTEMPTS):  # a learner's weights may be wrong, or an actor died unnoticed
            if not self._can_take_final():
                break
            if self._lacked_frames:
                self._discard_lost_frames()
            self._refused = False
            self._take(final=True)
            self._complete_snapshot()
            self.wait()
            if not self._refused:
                break

    def wait(self) -> None:
        """Block until the current write has finished, and raise its error, if any, once."""
        writing = self._writing
        self._writing = None
        if writing is not None:
            writing.result()

    def close(self) -> None:
        """Finish the current write and stop the writer thread."""
        try:
            self.wait()
        except Exception as e:  # the run has failed already, and its summary is still due
            log.error("Error during the last checkpoint: %s", describe_error(e))
        self._thread.shutdown()

    # ------------------------------------------------------------ what subclasses supply

    @abstractmethod
    def _overdue(self) -> bool:
        """Return whether a checkpoint is wanted."""

    def _can_take(self) -> bool:
        """Return whether training allows a snapshot now."""
        return True

    @abstractmethod
    def _can_take_final(self) -> bool:
        """Return whether `finish` should make another attempt."""

    @abstractmethod
    def _extend(self, data: DataSnapshot, *, final: bool) -> Snapshot:
        """Return the snapshot to write. Further states can be awaited with `_expect`."""

    @abstractmethod
    def _write(self, snapshot: Snapshot) -> None:
        """Fetch and write a snapshot. Runs in the writer thread."""

    # ------------------------------------------------------------ internals

    def _busy(self) -> bool:
        return self._snapshot is not None or self._writing is not None

    def _take(self, *, final: bool) -> None:
        due_at = self._due_at or time.monotonic()
        self._due_at = None
        step = self._data.training.steps
        replay = self._feed.snapshot_for(step) or self._take_replay(step)
        try:
            self._data.validator.fetch_new(self._executor, self._feed.held_out)
            data = DataSnapshot(
                step=step,
                replay=replay.servers,
                batches=replay.batches,
                moments=replay.moments,
                statistics=replay.statistics,
                ledger=LedgerTable().of(self._data.driver.ledger),
                held_out=self._data.validator.state(),
                ordered=replay.ordered,
                plain={**data_state(self._data, replay), **self._totals()},
            )
            snapshot = self._extend(data, final=final)
        finally:
            self._feed.release_snapshot()
        snapshot.wait_s = time.monotonic() - due_at
        self._snapshot = snapshot
        for server in self._feed.servers:
            self._expect(snapshot, server, self._timeout_s)

    def _take_replay(self, step: int) -> ReplaySnapshot:
        return self._feed.take_snapshot(step, self._data.ingest.in_flight.ordered_state())

    def _expect(self, snapshot: Snapshot, node: ActorHandle, within_s: float) -> None:
        """Hold back a snapshot until an actor has completed its calls so far."""
        call = self._executor.about(node)  # its state is large, and only the writer fetches it
        snapshot.waiting.add(call)
        self._dispatcher.expect(
            call,
            lambda _: self._arrived(snapshot, call),
            partial(self._failed, snapshot, node),
            within_s,
        )

    def _arrived(self, snapshot: Snapshot, awaited: ActorFuture | str) -> None:
        snapshot.waiting.discard(awaited)
        if snapshot is not self._snapshot or snapshot.waiting:
            return
        self._snapshot = None
        if not self._dispatcher.raised & LOADS_STATE:  # otherwise an actor gave its initial state
            self._start_write(snapshot)

    def _start_write(self, snapshot: Snapshot) -> None:
        self._writing = self._thread.submit(self._write, snapshot)

    def _failed(self, snapshot: Snapshot, node: ActorHandle, error: BillowError) -> None:
        """Abandon a checkpoint after an actor failed, and replace a replay shard."""
        if snapshot is self._snapshot:
            self._snapshot = None
            self._refused = True
            self._journal.write("checkpoint/refused", step=snapshot.step, why=str(error))
        if node in self._feed.shards:
            self._feed.lose(self._feed.shards.index(node), node, error)

    def _refuse(self, error: BillowError) -> None:
        self._journal.write("checkpoint/refused", why=str(error))
        log.error("%s", error)
        self.error = str(error)
        self._lacked_frames = isinstance(error.__cause__, PayloadLost)

    def _discard_lost_frames(self) -> None:
        """Remove the samples of a dead machine, which the executor counts only after a delay."""
        self._lacked_frames = False
        self._data.validator.windows.discard_lost()
        self._feed.discard_damaged(LOST)
        self._turn_until(lambda: not self._dispatcher.waits_for(self._feed.servers))

    def _complete_snapshot(self) -> None:
        self._turn_until(lambda: self._snapshot is None)

    def _turn_until(self, done: Callable[[], bool]) -> None:
        dispatcher = self._dispatcher
        until = dispatcher.now() + STARTUP_S + self._timeout_s  # an actor may be a replacement
        while not done() and dispatcher.now() < until:
            dispatcher.turn(TURN_S)


def data_state(data: DataPath, replay: ReplaySnapshot) -> dict[str, Any]:
    """Return the counters and the stream position, as entries of resume.json."""
    in_flight = data.ingest.in_flight
    position = in_flight.position(replay.inserted)
    unnumbered = in_flight.orders[position["stream"]].unnumbered_until(position["after"])
    return {
        "training": data.training.state(),
        "feed": replay.scheduler,
        "position": position,
        "bookmarks": data.ingest.bookmarks(position),
        "unnumbered": [
            (stream, fate.value, why, boxes) for (stream, fate, why), boxes in unnumbered.items()
        ],
        "journal": data.driver.journal.size(),
    }


def batch_to_arrays(batch: Batch | BatchRecipe) -> dict[str, Array]:
    """Serialise a batch. The inverse is `workflow.driver.checkpoints.resume.batch_from_arrays`."""
    if isinstance(batch, BatchRecipe):
        raw = with_prefixes({"raw": batch.samples.arrays, "moments": batch.samples.moments})
        return batch_to_arrays(batch.batch) | raw
    description = {
        "step": batch.step,
        "part": batch.part,
        "rows": batch.sample_keys,
        "from_now": batch.from_now,
        "seed": batch.seed,
    }
    return with_prefixes({"data": batch.arrays}) | {"of": encode_json(description)}
