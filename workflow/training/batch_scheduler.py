"""Schedule sample insertions and batch draws on the replay shards.

Their order follows from the counts in `workflow.training.pacing`, so with a fixed replay ratio it
is independent of timing. Batches are drawn up to `replay.prefetch` steps ahead of the learners.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.errors import BillowError, PayloadLost
from workflow.ingest.in_flight import InFlightIteration
from workflow.protocols import Normaliser
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, ConcatRefs, object_exists
from workflow.state.ledger import BoxOutcome
from workflow.training.pacing import Pacing
from workflow.types import Array, Batch, Key


@dataclass
class PreparedStep:
    """The micro-batches of one training step."""

    step: int
    batches: dict[int, Any] = field(default_factory=dict)  # index -> reference; omitted if empty
    manifests: dict[int, Mapping[str, Any]] = field(default_factory=dict)


class BatchScheduler:
    """Drives the replay shards."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        pacing: Pacing,
        normaliser: Normaliser | None,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        prepare: int,
        lag: int = 0,
    ) -> None:
        self._host, self._inbox = driver.host, driver.inbox
        self._ledger, self._journal = driver.ledger, driver.journal
        self._restarts, self._patience_s = driver.restarts, driver.patience_s
        self.pacing, self._normaliser = pacing, normaliser
        self._start, self._prepare, self._lag = start, prepare, lag
        self.losses: dict[int, dict[int, list[tuple[Any, float]]]] = {}  # by step and micro-batch
        self.moments: Mapping[str, Array] = {}
        self.held_out: list[list[Any]] = []  # per iteration, references to lists of samples
        self._prepared: deque[PreparedStep] = deque()
        self._batches_made = self._batches_before = 0  # in total; at the last insertion
        self.shards = [self._spawn(part) for part in range(pacing.parts)]

    def turn(self, ready: deque[InFlightIteration]) -> None:
        """Insert iterations and draw batches until nothing is due or the queue is full."""
        while len(self._prepared) < self._prepare:
            if self.pacing.owed > self._batches_made or (not ready and self.pacing.go_on()):
                self._prepare_step(self._batches_made)
                self._batches_made += 1
            elif ready:
                self._insert(ready)
            else:
                return

    def take(self) -> PreparedStep | None:
        """Pop the next step if all its micro-batches are ready."""
        if self._prepared and len(self._prepared[0].manifests) == self.pacing.parts:
            return self._prepared.popleft()
        return None

    def tell(self, step: int, part: int, rows: Sequence[Key], loss: float) -> None:
        """Record a loss, to be passed to loss-prioritised shards `lag` steps later."""
        if self._lag:
            self.losses.setdefault(step, {}).setdefault(part, []).append((rows, loss))

    def idle(self) -> bool:
        """Return whether no batch is being drawn or waiting to be used."""
        return not self._prepared

    def lose(self, part: int, node: ActorHandle, error: BillowError) -> None:
        """Replace a failed shard with an empty one. Its samples are lost."""
        if self.shards[part] is not node:
            return
        self._host.kill(node)
        self._journal.write("shard/lost", node=node.name, why=str(error))
        self._restarts.note(node.name, str(error))
        self.shards[part] = self._spawn(part)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Return the JSON-compatible state. Call this after all shards have replied."""
        return {
            "pacing": self.pacing.state(),
            "made": self._batches_made,
            "prepared": [{"step": p.step, "manifests": {**p.manifests}} for p in self._prepared],
            "losses": [(step, [*told.items()]) for step, told in self.losses.items()],
        }

    def batches(self) -> dict[str, Any]:
        """Return references to the prefetched micro-batches, keyed by "step/index"."""
        return {f"{p.step}/{i}": batch for p in self._prepared for i, batch in p.batches.items()}

    def load_state(
        self, state: Mapping[str, Any], batches: Mapping[str, Batch], shards: Sequence[Any]
    ) -> None:
        """Restore an unused scheduler; `shards` holds the state of each replay shard."""
        self.pacing.load_state(state["pacing"])
        self._batches_made = self._batches_before = state["made"]
        self.losses = {step: dict(told) for step, told in state["losses"]}
        for saved in state["prepared"]:
            prepared = PreparedStep(step=saved["step"])
            for part, manifest in saved["manifests"].items():
                prepared.manifests[int(part)] = manifest
                if batch := batches.get(f"{saved['step']}/{part}"):
                    prepared.batches[int(part)] = self._host.keep(batch)
            self._prepared.append(prepared)
        for part, held in enumerate(shards):
            shard = self.shards[part]
            call = self._host.call(shard, "load_state", self._host.keep(held))
            self._inbox.expect(call, lambda _: None, on_actor_lost(partial(self.lose, part, shard)))

    # ------------------------------------------------------------ internals

    def _spawn(self, part: int) -> ActorHandle:
        node, call = self._start(f"shard-{part}")
        lose = partial(self.lose, part, node)
        self._inbox.expect(call, partial(self._started, node), on_actor_lost(lose))
        return node

    def _started(self, node: ActorHandle, about: Mapping[str, Any]) -> None:
        node.pid, node.host = about["pid"], about["host"]
        self._journal.write("shard/join", node=node.name, pid=node.pid, host=node.host)

    def _prepare_step(self, step: int) -> None:
        prepared = PreparedStep(step=step)
        self._prepared.append(prepared)
        losses = self.losses.pop(step - self._lag, {})
        for part, shard in enumerate(self.shards):
            told = [losses[part]] if part in losses else []
            call = self._host.call(shard, "batch", step, self.moments, *told, payloads=1)
            self._inbox.expect(
                call,
                partial(self._made, prepared, part, call),
                partial(self._not_made, prepared, part, shard),
                within_s=self._patience_s,
            )

    def _made(
        self, prepared: PreparedStep, part: int, call: ActorFuture, manifest: Mapping[str, Any]
    ) -> None:
        prepared.manifests[part] = manifest
        if manifest["rows"]:
            prepared.batches[part] = call.payloads[0]

    def _not_made(
        self, prepared: PreparedStep, part: int, node: ActorHandle, error: BillowError
    ) -> None:
        prepared.manifests[part] = {"rows": ()}
        self.lose(part, node, error)

    def _insert(self, ready: deque[InFlightIteration]) -> None:
        """Insert iterations, oldest first, until a batch is due. Uses one call per shard."""
        packs: list[tuple[Any, ...]] = []
        while ready and self.pacing.owed <= self._batches_made:
            iteration = ready.popleft()
            self._note_pace(iteration, waiting=len(ready))
            self._enter(iteration)
            packs += [] if iteration.held_out else iteration.packs
        for part, shard in enumerate(self.shards if packs else ()):
            self._give(part, shard, [pack[part] for pack in packs])

    def _give(self, part: int, shard: ActorHandle, samples: Sequence[Any]) -> None:
        self._inbox.expect(
            self._host.call(shard, "insert", ConcatRefs(samples)),
            partial(self._inserted, part),
            partial(self._not_inserted, part, shard, samples),
            within_s=self._patience_s,
        )

    def _not_inserted(
        self, part: int, shard: ActorHandle, samples: Sequence[Any], error: BillowError
    ) -> None:
        """Replace the shard if it died; if samples were lost instead, insert the rest."""
        if not isinstance(error, PayloadLost):
            self.lose(part, shard, error)
            return
        self._journal.write("sample/lost", node=shard.name, why=str(error))
        if left := [payload for payload in samples if object_exists(self._host, payload)]:
            self._give(part, shard, left)

    def _note_pace(self, iteration: InFlightIteration, *, waiting: int) -> None:
        """Journal the schedule if the replay ratio is adaptive and so depends on timing."""
        if self.pacing.most:
            self._journal.write(
                "replay/pace",
                value=self._batches_made - self._batches_before,
                step=self._batches_made,
                iteration=iteration.number,
                waiting=waiting,
            )
            self._batches_before = self._batches_made

    def _enter(self, iteration: InFlightIteration) -> None:
        """Update the ledger, moments and pacing for an iteration before it is inserted."""
        if iteration.held_out:
            self.held_out.append([samples for pack in iteration.packs for samples in pack])
            for key in iteration.made:
                self._ledger.end(key, BoxOutcome.HELD_OUT)
            return
        if self._normaliser is not None:
            for key in sorted(iteration.moments):
                self.moments = self._normaliser.merge(self.moments, iteration.moments[key])
        shards = [iteration.shards[key.box] for key in iteration.made]
        self.pacing.insert(shards)
        self._journal.write(
            "sample/insert", value=len(shards), step=iteration.number, time_s=iteration.time_s
        )

    def _inserted(self, part: int, receipt: Mapping[str, Any]) -> None:
        self._journal.write(
            "replay/fill",
            value=receipt["reservoir"],
            part=part,
            now=receipt["now"],
            seen=receipt["seen"],
        )
        if "ages" in receipt:
            self._journal.write("replay/ages", part=part, **receipt["ages"])
        self._ledger.untrained(
            (Key(*key) for key in receipt["evicted_unseen"]),
            by=f"shard-{part}",
            why="evicted from the replay buffer before it was drawn",
        )
        for key, why in receipt["refused"]:
            self._ledger.untrained([Key(*key)], by=f"shard-{part}", why=why)
