"""A run whose batches go to a user's training loop instead of to learners."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from workflow.data.abilities.transform_abilities import supports
from workflow.data.protocols import BatchLoss
from workflow.data.types import Array, Batch, Sample
from workflow.driver.base_run import BaseRun
from workflow.driver.checkpoints import resume
from workflow.driver.conclusion import DRAIN_S
from workflow.driver.dataset.delivery import BatchDelivery, pass_on_losses
from workflow.driver.dataset.exchange import BatchExchange
from workflow.driver.dataset.state import (
    DatasetCheckpoint,
    DatasetCheckpointer,
    StateRequests,
    unread_steps,
)
from workflow.driver.factory import ActorFactory
from workflow.driver.monitoring.bottleneck import BottleneckMeter
from workflow.driver.planning.plan import Plan
from workflow.runtime.dispatcher import DriverContext
from workflow.state.checkpoint import FOLDER
from workflow.system.backoff import Backoff
from workflow.training.replay.shard_server import DrawsEvenly

POLL_S = 0.005
IDLE_TURNS = 8  # passes of the loop without progress before it starts to sleep


class WholeSampleShard:
    """Wraps a replay shard to store every array."""

    def __init__(self, make: Callable[..., Any], **arguments: Any) -> None:
        self._make = partial(make, **arguments)
        self._shard: Any = None  # created with the first sample, which names the arrays

    def insert(self, samples: Sequence[Sample]) -> Mapping[str, Any]:
        if self._shard is None:
            if not samples:
                return {"now": 0, "reservoir": 0, "seen": 0, "evicted_unseen": [], "refused": []}
            self._shard = self._make(arrays=tuple(samples[0].arrays))
        return dict(self._shard.insert(samples))

    def batch(
        self, step: int, moments: Mapping[str, Array], *losses: Sequence[BatchLoss]
    ) -> tuple[Any, Batch | None]:
        if self._shard is None:
            return {"rows": ()}, None
        manifest, batch = self._shard.batch(step, moments, *losses)
        return manifest, batch

    def set_ended(self, has_ended: bool) -> None:
        if supports(self._shard, DrawsEvenly):
            self._shard.set_ended(has_ended)

    def discard_lost(self) -> Mapping[str, Any]:
        return self.insert([]) if self._shard is None else dict(self._shard.discard_lost())

    def state(self) -> Mapping[str, Array]:
        return {} if self._shard is None else dict(self._shard.state())

    def load_state(self, state: Mapping[str, Array]) -> None:
        if names := tuple(key.removeprefix("data/") for key in state if key.startswith("data/")):
            self._shard = self._make(arrays=names)
            self._shard.load_state(state)


class DatasetRun(BaseRun):
    """Puts (batch, moments) pairs into `exchange` as the ranks request them.

    With `saved`, it continues that checkpoint, and the ranks begin with step `first`.

    Attributes:
        closed: Why the run should stop, or "".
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
        self.closed = ""
        self._closing_signal = ""
        self._restored = threading.Event()  # `held_out` is complete
        self._validation_lock = threading.Lock()
        self._progress = (0, 0)  # steps and iterations at the last pass of the loop
        self._idle_turns = 0
        self._backoff = Backoff(POLL_S)
        newest = None
        if saved is None and not plan.config.validation.data:
            self._restored.set()
        if saved is not None:
            for batches in unread_steps(saved, first=first, ranks=plan.config.parts):
                self.exchange.put(batches)
            path = folder / FOLDER / saved.path.name
            newest = DatasetCheckpoint(path, saved.facts["token"], self.exchange.served())
        self._requests = StateRequests(newest)

    def held_out(self, moments: Mapping[str, Array]) -> dict[str, Array]:
        """Return all validation samples, normalised. Any thread may call this."""
        if self.plan.normaliser is not None and not moments:
            return {}
        self._restored.wait()
        with self._validation_lock:
            windows = [
                *self.validator.windows.arrays(
                    moments, max_samples=self.config.validation.max_samples
                ).values()
            ]
        names = windows[0] if windows else ()
        return {name: np.concatenate([window[name] for window in windows]) for name in names}

    def checkpoint(self) -> DatasetCheckpoint | None:
        """Return a checkpoint that covers every step served so far, or None if there were none.

        Any thread but the run's own may call this.

        Raises:
            CheckpointError: It could not be written.
        """
        return self._requests.wait_for(self.exchange.served())

    def go(self) -> dict[str, Any]:
        try:
            return super().go()
        finally:
            self._restored.set()
            why = self.checkpointer.error if self.checkpointer else ""
            self._requests.refuse(why or f"the run failed: {self.reason}", for_good=True)

    def close(self, why: str, *, by_signal: bool) -> None:
        """Make the run stop. Any thread may call this, and the first reason counts."""
        if not self.closed:
            self._closing_signal = self.stop_asked or ("a signal" if by_signal else "")
            self.closed = why

    def _stopping_signal(self) -> str:
        """The server itself sends SIGTERM to a closed run that is still connecting."""
        return self._closing_signal if self.closed else self.stop_asked

    def connecting(self) -> bool:
        """Return whether the loop may be blocked in opening the stream."""
        return self._stop.waiting

    def _source_is_inline(self) -> bool:
        # Even without Ray, a producer gets its own process, so that it runs during training.
        return self.inline and self.config.source.contact is not None

    def _build_training(self, driver: DriverContext, actors: ActorFactory) -> None:
        self.training = BatchDelivery(driver, self.feed, self.exchange)

    def _feed(self, *, paused: bool = False) -> None:
        pass_on_losses(self.exchange, self.feed)
        super()._feed(paused=paused)

    def _train(self) -> None:
        if self._saved is not None:
            with self._validation_lock:
                self.restore_data(self._saved)
        self._restored.set()
        self.checkpointer = DatasetCheckpointer(
            self.data_path,
            self.totals,
            inline=self.inline,
            plan=self.plan,
            folder=self.folder,
            exchange=self.exchange,
            requests=self._requests,
            validation_lock=self._validation_lock,
        )
        self._loop()
        self._stop_reading()
        until = self.dispatcher.now() + DRAIN_S
        while self.dispatcher.busy() and self.dispatcher.now() < until:
            self.dispatcher.turn(POLL_S)
        self.checkpointer.finish()  # for a `state_dict` after the end

    def _nothing_to_save(self) -> bool:
        return not self.ingest.iterations

    def _wait(self) -> None:
        """Poll, because no call completes when a rank requests a batch."""
        progress = (self.training.steps, self.ingest.iterations)
        self._idle_turns = self._idle_turns + 1 if progress == self._progress else 0
        self._progress = progress
        if self._idle_turns <= IDLE_TURNS:
            self._backoff.reset()
        elif self.exchange.wanted():
            time.sleep(self._backoff.next_s())
        elif self.exchange.wanted(self._backoff.next_s()):
            self._backoff.reset()
        self.dispatcher.turn(0.0)

    def _supervise(self) -> None:
        with self._validation_lock:
            self._supervise_source()

    def _finished(self) -> bool:
        if self.closed or self.stop_asked:
            self._set_outcome("stopped", self.closed or f"by {self.stop_asked}")
            return True
        return self._exhausted()
