"""A run whose batches go to a user's training loop instead of to learners."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np

from workflow.dataset.exchange import BatchExchange
from workflow.dataset.state import DatasetCheckpoint, unread_steps, write_state
from workflow.driver import resume, sources
from workflow.driver.bottleneck import BottleneckMeter
from workflow.driver.factory import ActorFactory
from workflow.driver.plan import Plan
from workflow.driver.run import DRAIN_S, Run
from workflow.errors import BillowError, CheckpointError, PayloadLost
from workflow.recipes import BatchRecipe
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle
from workflow.state.checkpoint import FOLDER
from workflow.training.batch_scheduler import BatchScheduler, PreparedStep
from workflow.training.protocols import Trainer
from workflow.types import Array, Batch, Key, Sample

POLL_S = 0.005
IDLE_TURNS = 8  # passes of the loop without progress before it starts to sleep


class WholeSampleShard:
    """Wraps a replay shard to store every array, and to report each batch's statistics."""

    def __init__(self, make: Callable[..., Any], **arguments: Any) -> None:
        self._make = partial(make, **arguments)
        self._shard: Any = None  # created with the first sample, which names the arrays

    def insert(self, samples: Sequence[Sample]) -> Mapping[str, Any]:
        if self._shard is None:
            if not samples:
                return {"now": 0, "reservoir": 0, "seen": 0, "evicted_unseen": [], "refused": []}
            self._shard = self._make(arrays=tuple(samples[0].arrays))
        return dict(self._shard.insert(samples))

    def batch(self, step: int, moments: Mapping[str, Array]) -> tuple[Any, Batch | None]:
        if self._shard is None:
            return {"rows": ()}, None
        manifest, batch = self._shard.batch(step, moments)
        return {**manifest, "moments": moments}, batch

    def discard_lost(self) -> Mapping[str, Any]:
        return self.insert([]) if self._shard is None else dict(self._shard.discard_lost())

    def state(self) -> Mapping[str, Array]:
        return {} if self._shard is None else dict(self._shard.state())

    def revisit(self, state: Mapping[str, Array]) -> None:
        """Do nothing; see `ShardSupervisor.call`."""

    def load_state(self, state: Mapping[str, Array]) -> None:
        if names := tuple(key.removeprefix("data/") for key in state if key.startswith("data/")):
            self._shard = self._make(arrays=names)
            self._shard.load_state(state)


@dataclass
class Progress:
    """The part of `Trainer` that the source supervisor and the summary read."""

    feed: BatchScheduler
    steps: int = 0
    skipped: int = 0
    lost: int = 0
    redrawn: int = 0
    last_skip: str = "a rank's batch was lost"
    waited_s: float = 0.0
    first_step_at: float | None = None  # time.time()
    suspects: dict[str, str] = field(default_factory=dict)

    def idle(self) -> bool:
        return self.feed.idle()

    def state(self) -> dict[str, Any]:
        since = self.first_step_at
        trained_s = None if since is None else time.time() - since
        counters = {name: getattr(self, name) for name in ("steps", "skipped", "waited_s")}
        return {**counters, "trained_s": trained_s}

    def load_state(self, state: Mapping[str, Any]) -> None:
        self.steps, self.skipped = state["steps"], state["skipped"]
        self.waited_s = state["waited_s"]
        if state["trained_s"] is not None:
            self.first_step_at = time.time() - state["trained_s"]


class DatasetRun(Run):
    """Puts (batch, moments) pairs into `exchange` as the ranks request them.

    With `saved`, it continues that checkpoint, and the ranks begin with step `first`.
    """

    def __init__(
        self,
        plan: Plan,
        folder: Path,
        *,
        ray: bool,
        saved: resume.LoadedCheckpoint | None = None,
        first: int = 0,
    ) -> None:
        plan = replace(plan, shard=partial(WholeSampleShard, plan.shard))
        super().__init__(plan, folder, inline=not ray, signals=True, saved=saved)
        self.exchange = BatchExchange(plan.config.parts, first)
        self.meter = BottleneckMeter(self, inline=not ray, overlapping=True)
        self._checkpoint: DatasetCheckpoint | None = None  # the newest
        if saved is not None:
            for batches in unread_steps(saved, first=first, ranks=plan.config.parts):
                self.exchange.put(batches)
            token, steps = saved.facts["token"], saved.facts["step"]
            self._checkpoint = DatasetCheckpoint(folder / FOLDER / saved.path.name, token, steps)
        self._served = 0 if saved is None else saved.facts["step"]  # until `training` is restored
        self._gathered: tuple[list[Any], list[Batch]] | None = None  # references, and values
        self._saving = threading.Condition()
        self._save_asked = self._over = False
        self._save_error = ""
        self._restored = threading.Event()  # `held_out` is complete
        if saved is None:
            self._restored.set()
        self.closed = ""  # why the run should stop; set by another thread
        self._windows_lock = threading.Lock()

    def held_out(self, moments: Mapping[str, Array]) -> dict[str, Array]:
        """Return all validation samples, normalised. Any thread may call this."""
        if self.plan.normaliser is not None and not moments:
            return {}
        self._restored.wait()
        with self._windows_lock:
            windows = [*self.exam.windows.arrays(moments, rows=self.config.held_out.keep).values()]
        names = windows[0] if windows else ()
        return {name: np.concatenate([window[name] for window in windows]) for name in names}

    def checkpoint(self) -> DatasetCheckpoint | None:
        """Return a checkpoint that covers every step served so far, or None if there were none.

        Any thread but the run's own may call this.

        Raises:
            CheckpointError: It could not be written.
        """
        with self._saving:
            steps = self._served
            if steps and not self._covers(steps):
                self._save_asked = True
                self._saving.wait_for(lambda: self._over or not self._save_asked)
            if steps and not self._covers(steps):
                why = self._save_error or f"the run failed: {self.reason}"
                raise CheckpointError(f"Cannot save the state of the dataset: {why}")
            return self._checkpoint

    def go(self) -> dict[str, Any]:
        try:
            return super().go()
        finally:
            self._restored.set()
            with self._saving:
                self._over = True
                self._saving.notify_all()

    def _covers(self, steps: int) -> bool:
        return self._checkpoint is not None and self._checkpoint.steps >= steps

    def _save(self) -> None:
        """Write a checkpoint, unless this step has one: the ranks may hold states that name it."""
        with self._saving:
            try:
                if self._served and not self._covers(self._served):
                    with self._windows_lock:
                        self._checkpoint = write_state(self, self.exchange)
            except BillowError as e:
                self._save_error = str(e)
                self.journal.write("checkpoint/refused", why=str(e))
            self._save_asked = False
            self._saving.notify_all()

    def connecting(self) -> bool:
        """Return whether the loop may be blocked in opening the stream."""
        return self._stop.waiting

    def _make_source(self) -> sources.Source:
        # Even without Ray, a producer gets its own process, so that it runs during training.
        inline = self.inline and self.config.source.contact is not None
        return sources.make_source(self.plan, self.folder, inline=inline)

    def _build_training(self, driver: DriverContext, nodes: ActorFactory) -> None:
        self.training = cast(Trainer, Progress(self.feed))

    def _training_actors(self) -> list[ActorHandle]:
        return []

    def _train(self) -> None:
        if self._saved is not None:
            with self._windows_lock:
                resume.restore_data(self, self._saved)
        self._restored.set()
        self._heartbeat.by_itself = False
        idle = 0
        while not self._finished():
            before = self.training.steps, self.intake.iterations
            wanted = self.exchange.wanted()
            self._turn()
            idle = idle + 1 if before == (self.training.steps, self.intake.iterations) else 0
            if idle > IDLE_TURNS and wanted:
                time.sleep(POLL_S)
            elif idle > IDLE_TURNS:
                self.exchange.wanted(POLL_S)
        self._heartbeat.by_itself = True
        self._leave_stream(self.host)
        until = self.inbox.now() + DRAIN_S
        while self.inbox.busy() and self.inbox.now() < until:
            self.inbox.turn(POLL_S)
        self._save()  # for a `state_dict` after the end

    def _turn(self) -> None:
        if self._save_asked:
            self._save()
        if self.exchange.wanted():
            self._deliver()
        elif coming := self.feed.peek(1):
            self._batches_of(coming[0])  # while the ranks compute
        self._stop.waiting = self.inline and not self.intake.iterations
        self.meter.time("produce", self.epochs.produce)
        self._feed()
        self.intake.turn()
        self._stop.waiting = False
        self.meter.turn(waiting=self.exchange.wanted())
        self.inbox.turn(0.0)
        with self._windows_lock:
            self._supervise_source()
        self._heartbeat.turn()

    def _deliver(self) -> None:
        """Pass on the next step. If a lost shard left one rank without a batch, all skip it."""
        step = self.feed.take()
        if step is None:
            return
        batches, self._gathered = self._batches_of(step), None
        if len(batches) < self.config.parts:
            self.training.steps += 1
            self.training.skipped += 1
            return
        self._served = self.training.steps + 1  # before a rank can ask for a state after it
        if self.training.first_step_at is not None:
            self.training.waited_s += self.exchange.waited_s()
        self.exchange.put([(batch, step.manifests[0]["moments"]) for batch in batches])
        for batch in batches:
            rows = [Key(*row) for row in batch.rows]
            self.ledger.trained(rows[: batch.from_now], rows[batch.from_now :])
        self.journal.write("dataset/step", step=self.training.steps)
        self.training.steps += 1
        self.training.first_step_at = self.training.first_step_at or time.time()

    def _batches_of(self, step: PreparedStep) -> list[Batch]:
        """Return a step's batches, or none if any was lost. They are gathered only once."""
        references = [batch for _, batch in sorted(step.batches.items())]
        known = self._gathered
        if known is None or [*map(id, known[0])] != [*map(id, references)]:
            try:
                fetched = map(self.host.fetch, references)
                batches = [b.gather() if isinstance(b, BatchRecipe) else b for b in fetched]
            except PayloadLost:
                batches = []
            known = self._gathered = references, batches
        return known[1]

    def _finished(self) -> bool:
        if self.closed or self.stop_asked:
            self.status, self.reason = "stopped", self.closed or f"by {self.stop_asked}"
            return True
        return self._exhausted()
