"""Schedule sample insertions and batch draws on the replay shards.

Their order follows from the counts in `workflow.training.pacing`, so with a fixed replay ratio it
is independent of timing. Batches are drawn `replay.prefetch` steps ahead of the learners, or
further if they train in blocks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import count, islice, product, repeat, takewhile
from typing import Any

from workflow import stored
from workflow.errors import BillowError, PayloadLost
from workflow.ingest.iteration import InFlightIteration
from workflow.protocols import Normaliser
from workflow.recipes import BatchRecipe
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    ConcatRefs,
    RefItem,
    SharedArgument,
    object_exists,
)
from workflow.state.ledger import BoxOutcome
from workflow.training.pacing import Pacing
from workflow.training.replay_shards import ShardCall, ShardSupervisor
from workflow.training.shard_work import Draw, Insertion, SampleUse, ShardWork
from workflow.training.shard_work import PreparedStep as PreparedStep
from workflow.types import Array, Batch, Key, Sample

LOST = "its frames were lost with their machine"
DAMAGED = "its frames were lost: they were missing or damaged in the checkpoint"


class BatchScheduler:
    """Drives the replay shards.

    For `capacity` and `checkpointed`, which receives a shard's index, see `ShardSupervisor`. With
    `bulk`, insertions and draws share calls of the shards' method `serve`. They are then held back
    while the learners have enough to do.
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        pacing: Pacing,
        normaliser: Normaliser | None,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        prepare: int,
        lag: int = 0,
        on_loss: Callable[[Sequence[Key], float], None] | None = None,
        bulk: bool = False,
        capacity: int = 0,
        checkpointed: Callable[[int], Mapping[str, Array]] = lambda part: {},
    ) -> None:
        self._host = driver.host
        self._ledger, self._journal = driver.ledger, driver.journal
        self.pacing, self._normaliser = pacing, normaliser
        self._bulk, self._prepare, self._lag = bulk, prepare, lag
        self.losses: dict[int, dict[int, list[tuple[Any, float]]]] = {}  # by step and micro-batch
        self._on_loss = on_loss
        self.moments: Mapping[str, Array] = {}
        self.held_out: list[list[Any]] = []  # per iteration, references to lists of samples
        self._prepared: deque[PreparedStep] = deque()
        self._unsent: list[ShardWork] = []
        self._in_training = 0  # the first so many prepared steps are with the learners
        self._batches_made = self._batches_before = 0  # in total; at the last insertion
        self._horizon = 0  # steps before this one may be drawn beyond `prepare`
        self._repeats_until = 0  # steps before this one were taken once already
        self.step_bytes = 0  # size of a step's micro-batches
        self._shards = [
            ShardSupervisor(
                driver,
                partial(start, f"shard-{part}"),
                capacity=capacity,
                checkpointed=partial(checkpointed, part),
            )
            for part in range(pacing.parts)
        ]
        self._checked = self.shards
        self._by_reference = False  # whether any sample had stored arrays
        self._nodes_lost = 0  # machines whose frames were discarded

    @property
    def shards(self) -> list[ActorHandle]:
        """The actors of the replay shards, by index."""
        return [shard.node for shard in self._shards]

    def turn(self, ready: deque[InFlightIteration]) -> None:
        """Insert iterations and draw batches until nothing is due or the queue is full."""
        self.discard_lost()
        self._draw_repeated()
        if self.pacing.budget is not None:  # it decides on insertions, even if the queue is full
            if not self.pacing.holds(len(ready)):
                self._insert(ready)
            ready = deque()
        due: list[PreparedStep] = []
        while len(self._prepared) < self._prepare or self._batches_made < self._horizon:
            if self.pacing.owed > self._batches_made or (not ready and self._optional_step()):
                due.append(PreparedStep(step=self._batches_made))
                self._prepared.append(due[-1])
                self._batches_made += 1
            elif ready:
                self._draw(due)
                due = []
                self._insert(ready)
            else:
                break
        self._draw(due)
        if not self._may_wait():
            self._send_work()

    def note_training(self, steps: int) -> None:
        """Record how many of the next steps the learners have, whenever a block starts or ends."""
        before, self._in_training = self._in_training, steps
        if steps < before:
            self._send_work()

    def _may_wait(self) -> bool:
        """Return whether more work can join the unsent before the learners need it."""
        if not (self._bulk and self._in_training) or self._batches_made >= self._horizon:
            return False
        draws = [work for work in self._unsent if isinstance(work, Draw)]
        steps = sum(len(draw.steps) for draw in draws)
        insertions = len(self._unsent) - len(draws)  # their samples take memory meanwhile
        return insertions <= steps + 1 and 2 * steps <= len(self._prepared) - steps

    def put_back(self, step: PreparedStep) -> None:
        """Return a step that was taken but not finished."""
        self._prepared.appendleft(step)

    def repeat(self, steps: Sequence[PreparedStep]) -> None:
        """Queue finished steps again. Those without micro-batches get new ones from replay."""
        if steps:
            self._prepared.extendleft(reversed(steps))
            self._repeats_until = max(self._repeats_until, steps[-1].step + 1)
            self._horizon = 0
            self.redraw_lost(suspected=True)

    def _draw_repeated(self) -> None:
        """Draw for repeated steps as their turn comes, so that they do not fill the memory."""
        if self._prepared and (first := self._prepared[0].step) < self._repeats_until:
            for one in islice(self._prepared, max(self._prepare, self._horizon - first)):
                if not one.requested:
                    self._draw([one])

    def _optional_step(self) -> bool:
        """Grant an extra step only into a short queue, since a new sample has to wait for it."""
        return len(self._prepared) < 4 * self._prepare and self.pacing.go_on()

    def look_ahead(self, finished: int, horizon: int) -> None:
        """Allow drawing for the steps before `horizon`, given the number of finished steps."""
        self._horizon = min(horizon, finished + self._lag) if self._lag else horizon

    def peek(self, count: int) -> list[PreparedStep]:
        """Return up to `count` of the next steps, as far as their micro-batches are ready."""
        parts = self.pacing.parts
        return [*takewhile(lambda p: len(p.manifests) == parts, islice(self._prepared, count))]

    def redraw_lost(self, *, suspected: bool = False) -> None:
        """Draw again the prefetched micro-batches that were lost with their machine.

        They are checked after a shard was replaced, or if a loss is `suspected`.
        """
        before, self._checked = self._checked, self.shards
        swept = False
        for part, node in enumerate(self._checked):
            if not suspected and node is before[part]:
                continue
            for one in islice(self._prepared, self._in_training, None):
                if part in one.batches and not self._exists(one.batches[part]):
                    if self._by_reference and not swept:
                        self._discard_from_shards()
                        swept = True
                    del one.batches[part], one.manifests[part]
                    self._draw_again([one], part)

    def discard_lost(self) -> None:
        """Remove the samples and micro-batches whose stored frames died with a machine."""
        if self._by_reference and (lost := self._host.nodes_lost()) != self._nodes_lost:
            self._nodes_lost = lost
            self._discard_from_shards()
            self.redraw_lost(suspected=True)

    def discard_damaged(self) -> None:
        """After `load_state`, remove the samples and micro-batches that lack frames."""
        self._discard_from_shards(DAMAGED)
        self.redraw_lost(suspected=True)

    def _discard_from_shards(self, why: str = LOST) -> None:
        self._send_work()
        for part, shard in enumerate(self._shards):
            take = partial(self._discarded, part, why)
            shard.call(ShardCall(method="discard_lost", arguments=[], take=take))

    def _discarded(self, part: int, why: str, receipt: Mapping[str, Any], _: Sequence[Any]) -> None:
        self._journal.write("sample/lost", node=f"shard-{part}", why=why)
        self._inserted(part, {**receipt, "refused": [(key, why) for key, _ in receipt["refused"]]})

    def _exists(self, payload: Any) -> bool:
        """Return whether a micro-batch and all of its frames still exist."""
        try:
            batch = self._host.fetch(payload)
        except PayloadLost:
            return False
        return not isinstance(batch, BatchRecipe) or stored.is_intact(batch.samples.arrays.values())

    @property
    def rewound(self) -> bool:
        """Whether a shard or the training went back, so that "untrained" may not be final."""
        return bool(self._repeats_until) or any(shard.rewound for shard in self._shards)

    def take(self) -> PreparedStep | None:
        """Pop the next step if all its micro-batches are ready."""
        return self._prepared.popleft() if self.peek(1) else None

    @property
    def next_step(self) -> int:
        """The step that `take` returns next."""
        return self._prepared[0].step if self._prepared else self._batches_made

    def skip_to(self, step: int) -> None:
        """Continue with a later step, without reducing the steps that the samples call for."""
        self.pacing.extra += step - self.next_step
        self._prepared.clear()
        self.losses.clear()
        self._batches_made = self._batches_before = step

    def cancel_due_steps(self) -> None:
        """Take no step until new samples arrive, because replay is empty."""
        self._batches_made = self._batches_before = self.next_step
        self._prepared.clear()
        self.pacing.extra -= max(0, self.pacing.owed - self._batches_made)

    def enter_trained(self, prepared: PreparedStep, parts: Iterable[int]) -> SampleUse:
        """Enter in the ledger that a step has trained on these of its micro-batches."""
        recent: list[Key] = []
        replayed: list[Key] = []
        for part in parts:
            manifest = prepared.manifests[part]
            keys = manifest["rows"]
            recent += keys[: manifest["from_now"]]
            replayed += keys[manifest["from_now"] :]
        if self.rewound:
            self._ledger.readmit(recent + replayed)
        first_used = self._ledger.trained(recent, replayed)
        return SampleUse(len(recent) + len(replayed), len(replayed), first_used)

    def note_losses(self, prepared: PreparedStep, losses: Iterable[tuple[int, float]]) -> None:
        """Record (micro-batch, loss) pairs. Loss-prioritised shards get them `lag` steps later."""
        wanted = self._lag or self._on_loss is not None
        if not wanted or prepared.step < self._repeats_until:
            return
        for part, loss in losses:
            keys = [Key(*key) for key in prepared.manifests[part]["rows"]]
            if self._on_loss is not None:
                self._on_loss(keys, loss)
            if self._lag:
                by_part = self.losses.setdefault(prepared.step, {})
                by_part.setdefault(part, []).append((keys, loss))

    def idle(self) -> bool:
        """Return whether every step that is due has been drawn and taken."""
        return not self._prepared and self._batches_made >= self.pacing.owed

    def lose(self, part: int, node: ActorHandle, error: BillowError) -> None:
        """Replace a failed shard."""
        self._shards[part].lose(node, error)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Return the JSON-compatible state. Call this after all shards have replied."""
        return {
            "pacing": self.pacing.state(),
            "made": self._batches_made,
            "rewound": self.rewound,
            "repeats_until": self._repeats_until,
            "prepared": [{"step": p.step, "manifests": {**p.manifests}} for p in self._prepared],
            "losses": [(step, [*told.items()]) for step, told in self.losses.items()],
        }

    def batches(self) -> dict[str, Any]:
        """Return references to the prefetched micro-batches, keyed by "step/index"."""
        return {f"{p.step}/{i}": batch for p in self._prepared for i, batch in p.batches.items()}

    def load_state(
        self,
        state: Mapping[str, Any],
        batches: Mapping[str, Batch | BatchRecipe],
        shards: Sequence[Any],
    ) -> None:
        """Restore an unused scheduler; `shards` holds the state of each replay shard."""
        self.pacing.load_state(state["pacing"])
        self._batches_made = self._batches_before = state["made"]
        self._repeats_until = state.get("repeats_until", 0)
        self.losses = {step: dict(told) for step, told in state["losses"]}
        for saved in state["prepared"]:
            prepared = PreparedStep(step=saved["step"], requested=bool(saved["manifests"]))
            for part, manifest in saved["manifests"].items():
                prepared.manifests[int(part)] = manifest
                if batch := batches.get(f"{saved['step']}/{part}"):
                    prepared.batches[int(part)] = self._host.keep(batch)
            self._prepared.append(prepared)
        for part, held in enumerate(shards):
            self._shards[part].load_state(held)
            self._by_reference |= stored.any_stored(held)
            self._shards[part].rewound = state.get("rewound", False)

    # ------------------------------------------------------------ internals

    def _draw(self, due: Sequence[PreparedStep]) -> None:
        for one in due:
            one.requested = True
        for steps in [due] if self._bulk and due else [[one] for one in due]:
            losses = [self.losses.pop(one.step - self._lag, {}) for one in steps]
            self._unsent.append(Draw(steps, self.moments, losses))

    def _draw_again(self, steps: Sequence[PreparedStep], part: int) -> None:
        self._send_work()
        self._send([Draw.again(steps, self.moments)], [part])

    def _send_work(self) -> None:
        work, self._unsent = self._unsent, []
        if work:
            self._send(work, range(self.pacing.parts))

    def _send(self, work: Sequence[ShardWork], parts: Sequence[int]) -> None:
        if not self._bulk:
            for one, part in product(work, parts):
                self._shards[part].call(self._single_call(one, part))
            return
        draws = [one for one in work if isinstance(one, Draw)]
        insertions = [one for one in work if isinstance(one, Insertion)]
        order = SharedArgument([one.order() if isinstance(one, Draw) else None for one in work])
        losses = {
            step.step: by_part
            for draw in draws
            for step, by_part in zip(draw.steps, draw.losses, strict=True)
            if by_part
        }
        steps = sum(len(draw.steps) for draw in draws)
        for part in parts:
            own = {step: by_part[part] for step, by_part in losses.items() if part in by_part}
            call = ShardCall(
                method="serve",
                arguments=[order, own, *(self._samples(one, part) for one in insertions)],
                payloads=1,
                samples=sum(one.counts[part] for one in insertions),
                steps=steps,
                take=partial(self._served, work, part),
                lost=partial(self._not_served, work, part),
            )
            self._shards[part].call(call)

    def _single_call(self, work: ShardWork, part: int) -> ShardCall:
        lost = partial(self._not_served, [work], part)
        if isinstance(work, Insertion):
            return ShardCall(
                method="insert",
                arguments=[self._samples(work, part)],
                samples=work.counts[part],
                take=lambda receipt, _: self._inserted(part, receipt),
                lost=lost,
            )
        (step,), (losses,) = work.steps, work.losses
        return ShardCall(
            method="batch",
            arguments=[step.step, work.moments, *filter(None, [losses.get(part)])],
            payloads=1,
            take=lambda manifest, batches: self._drawn([step], part, [manifest], batches),
            lost=lost,
        )

    def _served(
        self, work: Sequence[ShardWork], part: int, results: Sequence[Any], payloads: Sequence[Any]
    ) -> None:
        batches = map(RefItem, repeat(payloads[0]), count())
        for one, result in zip(work, results, strict=True):
            if isinstance(result, PayloadLost):
                self._not_served([one], part, result)
            elif isinstance(one, Insertion):
                self._inserted(part, result)
            else:
                self._drawn(one.steps, part, result, batches)

    def _not_served(self, work: Sequence[ShardWork], part: int, error: BillowError) -> None:
        """Insert what is left and draw again, after samples or their frames were lost."""
        insertions = [one for one in work if isinstance(one, Insertion)]
        if insertions:
            self._journal.write("sample/lost", node=f"shard-{part}", why=str(error))
        else:
            self._discard_from_shards()
        again: list[ShardWork] = []
        for one in work:
            if isinstance(one, Insertion):
                if left := [pack for pack in one.packs[part] if object_exists(self._host, pack)]:
                    again.append(Insertion({part: left}, {part: 0}))
            elif part not in one.steps[0].manifests:  # or a replacement was only repeating it
                again.append(Draw.again(one.steps, self.moments))
        if again:
            self._send(again, [part])

    def _drawn(
        self,
        steps: Sequence[PreparedStep],
        part: int,
        manifests: Sequence[Mapping[str, Any]],
        batches: Iterable[Any],
    ) -> None:
        for prepared, manifest, batch in zip(steps, manifests, batches, strict=False):
            prepared.manifests[part] = manifest
            if manifest["rows"]:
                prepared.batches[part] = batch
        if manifests[-1]["rows"]:
            self.step_bytes = self._bytes_held(manifests[-1]) * self.pacing.parts

    def _bytes_held(self, manifest: Mapping[str, Any]) -> int:
        """Return the memory that a micro-batch takes besides the replay buffer.

        A recipe keeps alive only those samples that are evicted while it waits.
        """
        size = int(manifest.get("bytes", 0))
        if not manifest.get("by_reference"):
            return size
        uses = len(manifest["rows"]) * self.pacing.batches_per_sample
        return int(size / max(1.0, uses))

    def _insert(self, ready: deque[InFlightIteration]) -> None:
        """Insert iterations, oldest first, until a batch is due."""
        packs: list[tuple[Any, ...]] = []
        before = [*self.pacing.per_shard]
        while ready and self.pacing.owed <= self._batches_made:
            iteration = ready.popleft()
            self._note_pace(iteration, waiting=len(ready))
            self._enter(iteration)
            packs += [] if iteration.held_out else iteration.packs
        if packs:
            by_shard = dict(enumerate(zip(*packs, strict=True)))
            counts = {part: n - before[part] for part, n in enumerate(self.pacing.per_shard)}
            self._unsent.append(Insertion(by_shard, counts))

    def _intact(self, part: int, samples: list[Sample]) -> list[Sample]:
        """Return the samples whose frames were not lost before their insertion."""
        lost = {sample.key for sample in samples if not stored.is_intact(sample.arrays.values())}
        self._ledger.untrained(sorted(lost), by=f"shard-{part}", why=LOST)
        return [sample for sample in samples if sample.key not in lost]

    def _samples(self, insertion: Insertion, part: int) -> ConcatRefs:
        packs = insertion.packs[part]
        if self._nodes_lost:
            packs = [self._intact(part, p) if isinstance(p, list) else p for p in packs]
        return ConcatRefs(packs)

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
        if receipt.get("by_reference"):
            self._by_reference = True
            self._shards[part].snapshot_often(receipt["now"] + receipt["reservoir"])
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
