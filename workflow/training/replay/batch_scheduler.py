"""Schedule sample insertions and batch draws on the replay shards.

Their order follows from the counts in `workflow.training.replay.pacing`, so with a fixed replay
ratio it is independent of timing. Batches are drawn `replay.prefetch` steps ahead of the learners,
or further if they train in blocks. While the learners have enough to do, the work for the shards is
held back, so that more of it shares a call.

The shards of a node share a server, which names a sample only when it first draws it. That is all
that the ledger needs, as long as every micro-batch is trained on. Otherwise a new *period* begins,
and the steps that were drawn before it are entered from their full manifests.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice, takewhile
from typing import Any

from workflow.data.arrays import stored
from workflow.data.protocols import BatchLoss, Normaliser
from workflow.data.recipes import BatchRecipe
from workflow.data.types import Array, Batch, Key, Member
from workflow.errors import BillowError, PayloadLost
from workflow.ingest.holding_out import HeldOutLists
from workflow.ingest.partition import ShardGroups
from workflow.ingest.sample_table import boxes_in, moments_by_box
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, ItemFetcher, actor_index
from workflow.state.box_sets import BoxSet
from workflow.system.prefixes import with_prefixes
from workflow.training.replay.pacing import Pacing
from workflow.training.replay.replay_shards import ShardSupervisor
from workflow.training.replay.shard_requests import ShardRequests
from workflow.training.replay.shard_server import BatchManifest
from workflow.training.replay.shard_work import Draw, Insertion, SampleUse
from workflow.training.replay.shard_work import PreparedStep as PreparedStep
from workflow.training.replay.snapshot import MAX_INSERTED, ReplaySnapshot
from workflow.training.replay.statistics import BatchStatistics

log = logging.getLogger(__name__)

DAMAGED = "its frames were lost: they were missing or damaged in the checkpoint"
UNTRAINED_OUTPUTS = 4
OPTIONAL_QUEUE = 4  # times `prepare`: the longest queue that may get a step which is not due

LossListener = Callable[[Sequence[Key], float | Sequence[float]], None]  # a mean, or one per sample


class BatchScheduler:
    """Drives the replay shards, and keeps the queue of the coming steps' micro-batches.

    Args:
        driver: The run's shared services.
        pacing: Counts the samples, and the steps that they call for.
        normaliser: Merges the statistics of the inserted samples.
        start: Starts the server with a given name, which is that of its first shard.
        prepare: The number of steps that are always drawn ahead.
        last_step: Nothing is inserted once so many steps are drawn. The validation samples of a run
            that stops there thus do not depend on how far the stream has been read ahead.
        lag: The steps until a loss reaches its shard, or 0 if shards do not use losses.
        on_loss: Receives the samples and the loss of each micro-batch that was trained on.
        on_insert: Receives the fingerprints of each iteration's training samples.
        on_last: Receives the lists of samples of an iteration that is later than all others.
        on_output: Receives the stream, member and time of each iteration, also without samples.
        capacity: That of a shard; see `ShardSupervisor`.
        checkpointed: See `ShardSupervisor`; it receives the indices of the server's shards.
        groups: The shards of each server. By default, each has its own.

    Attributes:
        statistics: The moments of the samples and of the batches.
        held_out: For each new validation iteration, references to lists of its samples.
        losses: Those that the shards have yet to get, by step and micro-batch.
        resting: So many shards, in turn, draw nothing for a step, because learners are missing.
        keeps_untrained: Whether `untrained` will be called.
        awaits_samples: Whether replay has lost all of its samples, so that due steps must wait.
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        pacing: Pacing,
        normaliser: Normaliser | None,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        prepare: int,
        last_step: float = math.inf,
        lag: int = 0,
        on_loss: LossListener | None = None,
        on_insert: Callable[[Sequence[int]], None] = lambda fingerprints: None,
        on_last: Callable[[list[Any]], None] = lambda lists: None,
        on_output: Callable[[str, Member | None, float], None] = lambda *output: None,
        capacity: int = 0,
        checkpointed: Callable[[Sequence[int]], Mapping[str, Array]] = lambda parts: {},
        groups: ShardGroups | None = None,
    ) -> None:
        self._executor = driver.executor
        self._ledger = driver.ledger
        self._journal = driver.journal
        self._dispatcher = driver.dispatcher
        self._prepare = prepare
        self._last_step = last_step
        self._lag = lag
        self._on_loss = on_loss
        self._on_insert = on_insert
        self._on_last = on_last
        self._on_output = on_output
        self.pacing = pacing
        self.statistics = BatchStatistics(normaliser)
        self.held_out: list[list[Any]] = []
        self.losses: dict[int, dict[int, list[BatchLoss]]] = {}
        self.resting = 0
        self.keeps_untrained = False
        self.awaits_samples = False
        self._snapshot: ReplaySnapshot | None = None
        self._prepared: deque[PreparedStep] = deque()
        # The newest outputs, each with the first step that can train on it.
        self._inserted = deque[tuple[int, InFlightIteration]](maxlen=UNTRAINED_OUTPUTS)
        self._in_training = 0  # the first so many prepared steps are with the learners
        self._batches_made = 0  # steps that were drawn in total
        self._batches_before = 0  # the same at the last insertion
        self._horizon = 0  # steps before this one may be drawn beyond `prepare`
        self._repeats_until = 0  # steps before this one were taken once already
        self._unused = 0  # how often micro-batches were not trained on
        self._unentered = False  # the step that was taken last is not wholly in the ledger
        self._groups = groups or ShardGroups.of(pacing.parts)
        self._servers = [
            ShardSupervisor(
                driver,
                partial(start, f"shard-{parts[0]}"),
                capacity=capacity * len(parts),
                checkpointed=partial(checkpointed, parts),
            )
            for parts in self._groups.members
        ]
        self._requests = ShardRequests(driver, self._groups, self._servers, self._after_snapshot)
        self._checked = self.servers  # the actors when `redraw_lost` last ran

    @property
    def moments(self) -> Mapping[str, Array]:
        """The normalisation statistics that belong to the weights after the finished steps."""
        return self.statistics.trained or self.statistics.running

    def moments_after(self, steps: int) -> Mapping[str, Array]:
        """Like `moments`, for weights that will have taken so many steps, which are all drawn."""
        unfinished = steps - self.next_step
        return self._prepared[unfinished - 1].moments if unfinished > 0 else self.moments

    @property
    def servers(self) -> list[ActorHandle]:
        """The actors that hold the replay shards."""
        return [server.node for server in self._servers]

    @property
    def shards(self) -> list[ActorHandle]:
        """The server of each replay shard, by index."""
        group_of = self._groups.group_of
        return [self._servers[group_of[part]].node for part in range(self.pacing.parts)]

    @property
    def by_reference(self) -> bool:
        """Whether any shard has held references to stored frames."""
        return self._requests.by_reference

    @property
    def step_bytes(self) -> int:
        """The memory that a step's micro-batches take besides the replay buffers, or 0 at first."""
        draw = self._requests.latest
        if draw is None:
            return 0
        size_bytes = draw.size_bytes
        if draw.by_reference:  # a recipe keeps alive only what is evicted while it waits
            uses = draw.batch_size * self.pacing.batches_per_sample
            size_bytes = int(size_bytes / max(1.0, uses))
        return size_bytes * self.pacing.parts

    def _period(self) -> int:
        """Return a number that grows whenever a sample may have been named in vain."""
        return self._unused + self._restorations()

    def _restorations(self) -> int:
        return sum(server.generation for server in self._servers)

    # ------------------------------------------------------------ inserting and drawing

    def turn(self, ready: deque[InFlightIteration]) -> None:
        """Insert iterations from `ready` and draw, until nothing is due or the queue is full."""
        self.discard_lost()
        self._draw_repeated()
        if self._snapshot is not None and len(self._snapshot.inserted) >= MAX_INSERTED:
            ready = deque()
        if self.pacing.budget is not None:  # it decides on insertions, even if the queue is full
            self._keep_budget(ready)
            ready = deque()
        due: list[PreparedStep] = []
        while len(self._prepared) < self._prepare or self._batches_made < self._horizon:
            if self._is_step_due() or (not ready and self._optional_step()):
                due.append(self._new_step())
                self._prepared.append(due[-1])
                self._batches_made += 1
            elif ready and self._batches_made < self._last_step:
                self._draw(due)
                due = []
                self._insert(ready, until=self._is_step_due)
            else:
                break
        self._draw(due)
        if not self._may_wait():
            self._requests.flush()

    def turn_in_pause(self, ready: deque[InFlightIteration]) -> None:
        """While no step may be drawn, insert the iterations that a stall budget cannot hold."""
        if self.pacing.budget is not None:
            self._keep_budget(ready)
            self._requests.flush()

    def insert_all(self, ready: deque[InFlightIteration]) -> None:
        """Insert iterations ahead of the steps that are due before them, which stay due."""
        self._insert(ready, until=lambda: False)
        self._requests.flush()

    def _is_step_due(self) -> bool:
        return self.pacing.owed > self._batches_made and not self.awaits_samples

    def _keep_budget(self, ready: deque[InFlightIteration]) -> None:
        if not self.pacing.holds(len(ready)):
            self._insert(ready, until=self._is_step_due)

    def _new_step(self) -> PreparedStep:
        first = self._batches_made * self.resting
        resting = frozenset((first + i) % self.pacing.parts for i in range(self.resting))
        self.pacing.make_up_for(len(resting))
        return PreparedStep(step=self._batches_made, resting=resting)

    def look_ahead(self, finished: int, horizon: int) -> None:
        """Allow drawing for the steps before `horizon`, given the number of finished steps."""
        if self._lag:  # a later draw needs a loss that is not known yet
            horizon = min(horizon, finished + self._lag)
        self._horizon = horizon

    def note_training(self, steps: int) -> None:
        """Record how many of the next steps the learners have, whenever a block starts or ends."""
        block_ended = steps < self._in_training
        self._in_training = steps
        if block_ended:
            self._requests.flush()

    def _may_wait(self) -> bool:
        """Return whether more work can join the unsent before the learners need it."""
        if not self._in_training or self._batches_made >= self._horizon:
            return False
        draws = [work for work in self._requests.unsent if isinstance(work, Draw)]
        unsent_steps = sum(len(draw.steps) for draw in draws)
        sent_steps = len(self._prepared) - unsent_steps
        insertions = len(self._requests.unsent) - len(draws)  # their samples take memory meanwhile
        return insertions <= unsent_steps + 1 and 2 * unsent_steps <= sent_steps

    def _optional_step(self) -> bool:
        """Grant an extra step only into a short queue, since a new sample has to wait for it."""
        has_room = len(self._prepared) < OPTIONAL_QUEUE * self._prepare
        return has_room and not self.awaits_samples and self.pacing.go_on()

    def _draw(self, due: Sequence[PreparedStep]) -> None:
        if not due:
            return
        losses = []
        for prepared in due:
            prepared.requested = True
            prepared.moments = self.statistics.for_batches()
            prepared.after_end = self.pacing.has_ended
            prepared.share_left = self.pacing.share_left(prepared.step)
            known = prepared.step - self._lag
            losses.append(self.losses.pop(known, {}))
            for part in prepared.resting & losses[-1].keys():  # it gets them with its next draw
                later = self.losses.setdefault(known + 1, {})
                later[part] = losses[-1].pop(part) + later.get(part, [])
        in_order = due[0].step >= self._repeats_until
        period = self._period() if in_order else None
        self._requests.unsent.append(Draw(due, losses, period))

    def _insert(self, ready: deque[InFlightIteration], *, until: Callable[[], bool]) -> None:
        """Insert iterations, oldest first."""
        insertion = Insertion()
        while ready and not until():
            iteration = ready.popleft()
            self._note_pace(iteration, waiting=len(ready))
            if self._snapshot is not None:
                self._snapshot.note_inserted(iteration)
            output = iteration.stream, iteration.member, iteration.time_s
            self._after_snapshot(partial(self._on_output, *output))
            if iteration.held_out or iteration.is_last:
                self._hold_out(iteration)
                continue
            shards = self._enter(iteration)
            if self.keeps_untrained:
                self._inserted.append((self._batches_made, iteration))
            insertion.samples.update(map(self._groups.group_of.__getitem__, shards))
            insertion.shards[iteration.stream, iteration.number] = iteration.shards
            if iteration.descriptors is not None:
                insertion.descriptors[iteration.stream, iteration.number] = iteration.descriptors
            for pack in iteration.packs:
                for group, samples in pack.items():
                    insertion.packs.setdefault(group, []).append(samples)
        if insertion.packs:
            self._requests.unsent.append(insertion)

    def untrained(self, step: int) -> list[InFlightIteration]:
        """Return the newest outputs in replay that no step before this one has used, once."""
        found = [iteration for first, iteration in self._inserted if first >= step]
        self._inserted.clear()
        return found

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

    def _hold_out(self, iteration: InFlightIteration) -> None:
        lists = HeldOutLists(iteration.sample_lists(), iteration.regime)
        if iteration.held_out:
            self._after_snapshot(partial(self.held_out.append, lists))
        if iteration.is_last and not iteration.is_repeated:
            self._after_snapshot(partial(self._on_last, lists))
        self._ledger.held_out(iteration.made)

    def _enter(self, iteration: InFlightIteration) -> list[int]:
        """Update the moments and the pacing for training samples, and return the shard of each."""
        tables = iteration.tables
        self.statistics.add(moments_by_box(tables))
        fingerprints = [*chain.from_iterable(table.fingerprints for table in tables)]
        self._after_snapshot(partial(self._on_insert, fingerprints))
        shards = [iteration.shards[box] for box in boxes_in(tables)]
        self.pacing.insert(shards)
        if shards:
            self.awaits_samples = False
        event = {"value": len(shards), "step": iteration.number, "time_s": iteration.time_s}
        self._after_snapshot(partial(self._journal.write, "sample/insert", **event))
        return shards

    # ------------------------------------------------------------ the queue of steps

    def peek(self, count: int) -> list[PreparedStep]:
        """Return up to `count` of the next steps, as far as their micro-batches are ready."""
        parts = self.pacing.parts
        coming = islice(self._prepared, count)
        return [*takewhile(lambda prepared: len(prepared.manifests) == parts, coming)]

    def has_drawn_ahead(self) -> bool:
        """Return whether the steps that are always drawn ahead are ready, up to `last_step`."""
        ahead = int(max(0, min(self._prepare, self._last_step - self.next_step)))
        return len(self.peek(ahead)) == ahead

    def take(self) -> PreparedStep | None:
        """Pop the next step if all its micro-batches are ready."""
        if not self.peek(1):
            return None
        self._unused += self._unentered
        self._unentered = True
        prepared = self._prepared.popleft()
        prepared.moments_before = self.statistics.trained
        self.statistics.trained = prepared.moments
        return prepared

    @property
    def next_step(self) -> int:
        """The step that `take` returns next."""
        return self._prepared[0].step if self._prepared else self._batches_made

    def idle(self) -> bool:
        """Return whether every step that is due has been drawn and taken, or cannot be."""
        return not (self._prepared or self._is_step_due())

    def enter_trained(self, prepared: PreparedStep, parts: Iterable[int]) -> SampleUse:
        """Enter in the ledger that a step has trained on these of its micro-batches."""
        used = [*parts]
        has_all = set(used).issuperset(prepared.batches)
        self._unentered = not has_all
        draws = prepared.draws
        in_period = {draw.period for draw in draws} == {self._period()}
        if has_all and in_period and len(used) == sum(len(draw.filled) for draw in draws):
            samples = BoxSet()
            for draw in draws:
                samples |= draw.new
            drawn = sum(draw.drawn for draw in draws)
            replayed = sum(draw.replayed for draw in draws)
        else:
            manifests = [prepared.manifests[part] for part in used]
            samples = BoxSet(key for manifest in manifests for key in manifest.samples)
            drawn = sum(len(manifest.samples) for manifest in manifests)
            replayed = drawn - sum(manifest.recent for manifest in manifests)
        if self.rewound:
            self._ledger.readmit(samples)
        first_used = self._ledger.trained_on(samples, drawn=drawn, replayed=replayed)
        return SampleUse(drawn, replayed, first_used)

    @property
    def wants_losses(self) -> bool:
        """Whether a replay policy or the ensemble's design depends on the losses."""
        return bool(self._lag) or self._on_loss is not None

    def note_sample_losses(
        self, step: int, part: int, samples: Sequence[Key], losses: Sequence[float]
    ) -> None:
        """Record a loss for each sample. Any that come too late for their `lag` count at once."""
        if self._on_loss is not None:
            self._on_loss(samples, losses)
        if self._lag:
            by_shard = self.losses.setdefault(max(step, self._batches_made - self._lag), {})
            singles = [([sample], loss) for sample, loss in zip(samples, losses, strict=True)]
            by_shard.setdefault(part, []).extend(singles)

    def note_losses(self, prepared: PreparedStep, losses: Iterable[tuple[int, float]]) -> None:
        """Record (micro-batch, loss) pairs. Loss-prioritised shards get them `lag` steps later."""
        if not self.wants_losses or prepared.step < self._repeats_until:
            return
        for part, loss in losses:
            samples = prepared.manifests[part].samples
            if self._on_loss is not None:
                self._on_loss(samples, loss)
            if self._lag:
                by_shard = self.losses.setdefault(prepared.step, {})
                by_shard.setdefault(part, []).append((samples, loss))

    def skip_to(self, step: int, *, planned: int = 0) -> None:
        """Continue with a later step. Those in between are extra, except up to step `planned`."""
        self.release_snapshot()
        self.pacing.extra += step - max(self.next_step, min(planned, step))
        self._prepared.clear()
        self._unused += 1
        self.losses.clear()
        self._batches_made = self._batches_before = step

    def postpone_due_steps(self) -> None:
        """Take no step until new samples arrive, because replay is empty."""
        self.release_snapshot()
        self._batches_made = self._batches_before = self.next_step
        self._prepared.clear()
        self._unused += 1
        self.awaits_samples = True

    # ------------------------------------------------------------ failures

    @property
    def rewound(self) -> bool:
        """Whether a shard or the training went back, so that "untrained" may not be final."""
        return bool(self._repeats_until) or any(server.rewound for server in self._servers)

    def repeat(self, steps: Sequence[PreparedStep]) -> None:
        """Queue finished steps again. Those without micro-batches get new ones from replay."""
        if steps:
            self._prepared.extendleft(reversed(steps))
            self.statistics.trained = steps[0].moments_before
            self._repeats_until = max(self._repeats_until, steps[-1].step + 1)
            self._unused += 1
            self._horizon = 0
            self.redraw_lost(suspected=True)

    def _draw_repeated(self) -> None:
        """Draw for repeated steps as their turn comes, so that they do not fill the memory."""
        if not self._prepared or self.next_step >= self._repeats_until:
            return
        ahead = max(self._prepare, self._horizon - self.next_step)
        for prepared in islice(self._prepared, ahead):
            if not prepared.requested:
                self._draw([prepared])

    def lose(self, part: int, node: ActorHandle, error: BillowError) -> None:
        """Replace the failed server of a shard."""
        self._servers[self._groups.group_of[part]].lose(node, error)

    def redraw_lost(self, *, suspected: bool = False) -> None:
        """Draw again the prefetched micro-batches that were lost with their machine.

        They are checked after a shard was replaced, or if a loss is `suspected`.
        """
        if suspected:
            self.release_snapshot()
        before = self._checked
        self._checked = self.servers
        must_discard = self._requests.by_reference  # or a new draw could have lost frames again
        for parts, node, earlier in zip(self._groups.members, self._checked, before, strict=True):
            if not suspected and node is earlier:
                continue
            fetch = ItemFetcher(self._executor)
            for prepared in islice(self._prepared, self._in_training, None):
                batches = prepared.batches
                lost = [p for p in parts if p in batches and not _exists(fetch, batches[p])]
                if not lost:
                    continue
                if must_discard:
                    self._requests.discard_lost()
                    must_discard = False
                for part in lost:
                    del prepared.batches[part]
                    del prepared.manifests[part]
                self._unused += 1
                self._requests.draw_again(prepared, lost)

    def discard_lost(self) -> None:
        """Remove the samples and micro-batches whose stored frames died with a machine."""
        requests = self._requests
        if not requests.by_reference:
            return
        nodes_lost = self._executor.nodes_lost()
        if nodes_lost != requests.nodes_lost:
            requests.nodes_lost = nodes_lost
            requests.discard_lost()
            self.redraw_lost(suspected=True)

    def discard_damaged(self, why: str = DAMAGED) -> None:
        """Remove the samples and micro-batches that lack frames, as after `load_state`."""
        self._requests.discard_lost(why)
        self.redraw_lost(suspected=True)

    # ------------------------------------------------------------ checkpoints

    def can_take_snapshot(self, step: int) -> bool:
        """Return whether all steps before this one are drawn, and the shards have replied."""
        if self._batches_made < step or self.next_step < self._repeats_until:
            return False
        return not (self._requests.unsent or self._dispatcher.waits_for(set(self.servers)))

    def take_snapshot(
        self, step: int, ordered: Callable[[], Mapping[str, Array]]
    ) -> ReplaySnapshot:
        """Take the snapshot for a checkpoint, and keep it until `release_snapshot`.

        Args:
            step: That of the checkpoint. The shards must have replied to all calls.
            ordered: The `InFlight.ordered_state` before the next iteration to be inserted.
        """
        self.release_snapshot()
        states = {
            actor_index(server.name): self._executor.call(server, "state").reference
            for server in self.servers
        }
        coming = [prepared for prepared in self._prepared if prepared.step >= step]
        moments = self.moments_after(step)
        trained = moments if step else {}
        self._snapshot = ReplaySnapshot(
            step=step,
            servers=states,
            batches=self.batches(step),
            moments=moments,
            statistics=self.statistics.state(trained, coming),
            scheduler=self.state(step),
            ordered=ordered,
            restorations=self._restorations(),
        )
        return self._snapshot

    def snapshot_for(self, step: int) -> ReplaySnapshot | None:
        """Return the snapshot that is kept, if it is for this step and no server has failed."""
        snapshot = self._snapshot
        if snapshot is None or snapshot.step != step:
            return None
        return snapshot if snapshot.restorations == self._restorations() else None

    def release_snapshot(self) -> None:
        """Forget any snapshot, and do what has waited for it."""
        snapshot = self._snapshot
        self._snapshot = None
        for action in snapshot.deferred if snapshot else ():
            action()

    def _after_snapshot(self, action: Callable[[], object]) -> None:
        """Do something that the pending checkpoint must not include."""
        if self._snapshot is None:
            action()
        else:
            self._snapshot.deferred.append(action)

    def state(self, since: int = 0) -> dict[str, Any]:
        """Return the JSON-compatible state from a step on, after all shards have replied."""
        return {
            "pacing": self.pacing.state(),
            "made": self._batches_made,
            "awaits_samples": self.awaits_samples,
            "rewound": self.rewound,
            "repeats_until": self._repeats_until,
            "prepared": [_describe(one) for one in self._prepared if one.step >= since],
            "losses": [(step, [*by_shard.items()]) for step, by_shard in self.losses.items()],
        }

    def batches(self, since: int = 0) -> dict[str, Any]:
        """Return references to the micro-batches from a step on, keyed by "step/index"."""
        return {
            f"{prepared.step}/{part}": batch
            for prepared in self._prepared
            if prepared.step >= since
            for part, batch in prepared.batches.items()
        }

    def load_state(
        self,
        state: Mapping[str, Any],
        batches: Mapping[str, Batch | BatchRecipe],
        shards: Sequence[Any],
        statistics: Mapping[str, Array],
        steps_after_end: int,
    ) -> None:
        """Restore an unused scheduler, with the states of each shard and of the statistics."""
        self.pacing.load_state(state["pacing"])
        self.pacing.shorten_end(steps_after_end, drawn=state["made"])
        if self.pacing.has_ended and self.pacing.after_end > steps_after_end:
            log.warning(
                "limits.steps_after_end is now %d, but the run has already drawn %d such steps.",
                *(steps_after_end, self.pacing.after_end),
            )
        self._batches_made = self._batches_before = state["made"]
        self._repeats_until = state["repeats_until"]
        self.awaits_samples = state["awaits_samples"]
        self.losses = {step: dict(by_shard) for step, by_shard in state["losses"]}
        for saved in state["prepared"]:
            prepared = PreparedStep(step=saved["step"], requested=bool(saved["manifests"]))
            prepared.after_end = self.pacing.has_ended
            prepared.share_left = self.pacing.share_left(prepared.step)
            for part, manifest in saved["manifests"].items():
                prepared.manifests[int(part)] = BatchManifest.from_mapping(manifest)
                if batch := batches.get(f"{saved['step']}/{part}"):
                    prepared.batches[int(part)] = self._executor.keep(batch)
            self._prepared.append(prepared)
        self.statistics.load_state(statistics, self._prepared)
        for server, parts in zip(self._servers, self._groups.members, strict=True):
            contents = with_prefixes({part: shards[part] for part in parts})
            server.load_state(contents)
            server.rewound = state["rewound"]
            self._requests.by_reference |= stored.any_stored(contents)

    def load_without_samples(self, state: Mapping[str, Any], step: int) -> None:
        """Let an unused scheduler continue at a step, with empty shards."""
        self.pacing.load_state(state["pacing"])
        self.pacing.start_again()
        self.skip_to(step)


def _exists(fetch: ItemFetcher, payload: Any) -> bool:
    """Return whether a micro-batch and all of its frames still exist."""
    try:
        batch = fetch(payload)
    except PayloadLost:
        return False
    return not isinstance(batch, BatchRecipe) or stored.is_intact(batch.samples.arrays.values())


def _describe(prepared: PreparedStep) -> dict[str, Any]:
    """Return a step's entry in the scheduler's state."""
    manifests = {
        part: {"step": prepared.step, "part": part, **manifest.to_mapping()}
        for part, manifest in prepared.manifests.items()
    }
    return {"step": prepared.step, "manifests": manifests}
