"""Take the checkpoints of a run with learners.

A checkpoint is a snapshot of the run's data between two training steps (see
`workflow.driver.checkpoints.snapshot`), with the state of the reducers and of one learner.

Training pauses while that learner copies its state. Another one makes the self-check meanwhile.

If the best checkpoint is kept, training waits for each comparison. Replay first draws exactly
`replay.prefetch` steps ahead, so that the validation samples and statistics, and with them the
result, do not depend on timing. For the same reason, a checkpoint that is taken only because time
has passed is not compared.

A run that trains on after the end of its data takes such a checkpoint at that end, if a kill would
otherwise cost it samples.

The weights are written first, and kept if the rest fails. When a run ends, they become a checkpoint
of their own before anything else is awaited; see `workflow.driver.checkpoints.ending`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from workflow.data.arrays.digests import digest_of_weights
from workflow.data.protocols import SELF_CHECK
from workflow.data.types import Array, StreamState
from workflow.driver.checkpoints import resume
from workflow.driver.checkpoints.best_checkpoint import BestCheckpoint, Ranking
from workflow.driver.checkpoints.budget import CheckpointBudget
from workflow.driver.checkpoints.data_path import DataPath
from workflow.driver.checkpoints.divergence import (
    FAILED_S,
    CheckpointValidation,
    LossCalls,
    checkpoint_verdict,
)
from workflow.driver.checkpoints.snapshot import DataSnapshot, SnapshotWriter
from workflow.driver.checkpoints.storage import Storage
from workflow.driver.phase import Phase
from workflow.driver.planning.plan import Plan
from workflow.errors import BillowError, CheckpointError, NodeLost
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Executor,
    ItemFetcher,
    RefList,
    gather_results,
)
from workflow.state import plugin_code
from workflow.state.checkpoint import (
    BEST,
    INCOMPLETE,
    REGULAR_BEST,
    NodeReplay,
    OnlyWeightsSaved,
    ResumeState,
    checkpoint_path,
    write_checkpoint,
    write_weights,
)
from workflow.state.frame_writer import run_here
from workflow.system.prefixes import with_prefixes
from workflow.training.membership.weight_agreement import DISPUTED, Shortcut
from workflow.training.protocols import ModelTrainer
from workflow.training.validation.callbacks import CallbackScheduler

log = logging.getLogger(__name__)

WRITE_S = 0.2  # longest wait for a write between two passes of the loop, if training waits for it
APART_S = 10.0  # the least time between checkpoints, unless their interval is set
UNSAVED_S = 540.0  # after which new work is saved; leaves one of ten minutes for the writing
NODE_BYTES = 2**22  # of copied samples in a replay server; the driver writes less itself
DIGEST = "digest"  # in `waiting`, until the majority's digest is known


@dataclass(eq=False, kw_only=True)
class RunSnapshot(DataSnapshot):
    """The state of a run at one moment. Its object references may still be pending."""

    weights: Any  # reference to a learner's state
    request: Any = None  # the call that returns it
    losses: LossCalls = field(default_factory=LossCalls)
    helpers: dict[str, str] = field(default_factory=dict)  # digests of others that did any work
    check: ActorFuture | None = None  # returns the entry of the model's self-check
    rivals: Mapping[str, ActorFuture] = field(default_factory=dict)  # see `BestCheckpoint.request`
    interim: bool = False  # it lies between two of the regular comparisons
    final: bool = False
    by_time: bool = False  # no checkpoint was due by the number of steps
    after_end: bool = False  # the stream has ended, and training goes on
    facts: Mapping[str, Any] = field(default_factory=dict)  # for checkpoint.json
    server_bytes: int = 0  # see `_copied_bytes_per_server`
    source: str = ""  # the learner that supplies the weights
    digest: str = ""  # see `WeightAgreement.request_digest`


@dataclass(frozen=True, kw_only=True)
class Weights:
    """A learner's state, which has the majority's weights, and the statistics that go with it."""

    step: int
    state: Mapping[str, Array]
    moments: Mapping[str, Array]


class Checkpointer(SnapshotWriter[RunSnapshot]):
    """Schedules and writes the checkpoints of one run.

    Args:
        data: See `SnapshotWriter`, also for `totals` and `inline`.
        plan: The run's config and plug-ins.
        folder: The run folder.
        training: Has the learners and the reducers.
        callbacks: Supply the criterion for the best checkpoint, if the config says so.
        has_ended: Returns whether the run is over because its data is.
        resumed: The metadata of the checkpoint that it continues.

    Attributes:
        best: Ranks the checkpoints, if the best one is kept or decides when to stop.
        saved_step: The step of the newest weights on disk.
        budget: Counts the bytes that were written.
        storage: Knows whether the run folder can be written.
        frames_in_driver: Whether to write frames without the helpers on the shards' nodes.
    """

    def __init__(
        self,
        data: DataPath,
        totals: Callable[[], Mapping[str, Any]],
        *,
        inline: bool,
        plan: Plan,
        folder: Path,
        training: ModelTrainer,
        callbacks: CallbackScheduler,
        has_ended: Callable[[], bool],
        resumed: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(data, totals, inline=inline)
        steps = training.steps
        self._plan = plan
        self._config = plan.config
        self._folder = folder
        self._training = training
        self._learners = training.learners
        self._has_ended = has_ended
        self._every = self._config.learners.checkpoint_every
        self._taken = steps // self._every
        self._validation = CheckpointValidation(
            self._executor, self._learners, data.validator, plan.model
        )
        self.best: BestCheckpoint | None = None
        if self._config.validation.ranks_checkpoints:
            self.best = BestCheckpoint(
                self._config,
                self._folder,
                resumed or {},
                executor=self._executor,
                learners=self._learners,
                validator=self._data.validator,
                callbacks=callbacks,
            )
            if not steps % self._every and self.best.is_new(steps):
                self._taken -= 1  # a signal stopped the run before the comparison
        # Otherwise the draws, or what the checkpoint decides, depend on the steps before it.
        is_neutral = not (
            self.best or self._config.callbacks or self._feed.wants_losses or self._feed.pacing.most
        )
        self._replay_leads = is_neutral and not self._inline
        is_default = "checkpoint_every" not in self._config.learners.model_fields_set
        self._apart_s = APART_S if is_neutral and is_default else 0.0
        self._verified: tuple[int, Any] | None = None  # step and state, from the writer thread
        self._unwritten: RunSnapshot | None = None  # the newest, until its weights are on disk
        self._writing_step = steps
        self._saved_work = self._work()  # at the last snapshot
        self._save_by = time.monotonic() + UNSAVED_S
        self._samples_at_end = self._feed.pacing.samples  # of the last snapshot with all data
        self._has_saved_end = False
        self._only_weights: Weights | None = None  # what `save_weights` wrote, until more follows
        self.saved_step = steps
        self.storage = Storage(self._folder)
        self.budget = CheckpointBudget(
            folder, self._config.replay.checkpoint_budget, lambda: data.driver.ledger.bytes.read
        )
        self.frames_in_driver = False

    def due(self) -> bool:
        return super().due() and self._learners.prepared()

    def compares(self) -> bool:
        """Return whether training must wait for a comparison with the best checkpoint."""
        return self.best is not None and (self._busy() or self.due())

    def phase(self) -> Phase:
        if self.due() and self._awaits_replay() and not self._is_time():
            return Phase.DRAW_AHEAD
        if self.best is not None and self._busy():
            return Phase.COMPARE
        return super().phase()

    def _awaits_replay(self) -> bool:
        """Return whether a comparison has to wait for replay to draw ahead."""
        if self.best is None or self._feed.pacing.most:
            return False
        if self._feed.has_drawn_ahead():
            return False
        return bool(self._data.ingest.ready) or not self._data.ingest.over()

    def turn(self) -> None:
        must_read_on = self._feed.pacing.budget is not None and not self._data.ingest.over()
        if self._writing is not None and self.best and not must_read_on:
            wait([self._writing], WRITE_S)
        super().turn()
        self._take_replay_early()
        self.storage.raise_if_failing()

    def finish(self) -> None:
        self.storage.await_folder()
        super().finish()

    def save_weights(self, weights: Weights, reference: Any = None) -> None:
        """Write weights that are newer than any on disk, even during another checkpoint.

        `reference` is their object reference, if learners may yet have to load them.
        """
        if self._writing is not None and self._writing_step >= weights.step:
            wait([self._writing])
        if weights.step <= self.saved_step:
            return
        write = partial(
            write_weights,
            step=weights.step,
            state=weights.state,
            moments=weights.moments,
            facts=self._facts_of(weights),
        )
        self.storage.await_folder()
        try:
            self.storage.require_folder()
            with self.budget.counting(weights.step):
                path = write(self._folder / "checkpoints")
        except CheckpointError as e:
            self._refuse(e)
            self.storage.save_elsewhere(weights.step, write)
            return
        self.saved_step = weights.step
        self._only_weights = weights
        self._journal.write(
            "checkpoint/weights",
            value=path.name,
            step=weights.step,
            total_bytes=self.budget.total_bytes,
        )
        if reference is not None:
            self._learners.keep(weights.step, self._lasting(reference, weights.state))

    def save_unwritten(self) -> None:
        """Write the weights of the last checkpoint that was abandoned, if a majority had them."""
        with suppress(Exception):  # the run has an earlier error to report
            self.wait()
        if (snapshot := self._unwritten) is None or snapshot.step <= self.saved_step:
            return
        if not (snapshot.digest and self._executor.wait([snapshot.request], 0.0)):
            return
        state = self._executor.fetch(snapshot.weights)
        if digest_of_weights(state) == snapshot.digest:
            self.save_weights(Weights(step=snapshot.step, state=state, moments=snapshot.moments))

    def lacks_rest(self) -> bool:
        """Return whether `save_weights` wrote the newest checkpoint."""
        return self._only_weights is not None

    def give_up_rest(self, why: str) -> None:
        """Add the reason, the validation samples and their loss to what `save_weights` wrote."""
        with suppress(Exception):  # the run has an earlier error to report
            self.wait()
        if (weights := self._only_weights) is None:
            return
        verdict = {}
        with suppress(Exception):
            if (source := self._learners.source()) is not None:
                awaited = {DIGEST: self._executor.call(source.node, "digest")}
                results = gather_results(self._executor, awaited, within_s=FAILED_S)
                if results[DIGEST] == digest_of_weights(weights.state):
                    losses = self._validation.after_failure(source.node, weights.moments)
                    verdict = checkpoint_verdict(losses, self._folder)
        with suppress(OnlyWeightsSaved), self.budget.counting(weights.step):
            write_checkpoint(
                self._folder / "checkpoints",
                step=weights.step,
                state=weights.state,
                moments=weights.moments,
                facts=self._facts_of(weights) | verdict | {INCOMPLETE: why},
                keep=self._config.learners.keep_checkpoints,
                rest=lambda: ResumeState(
                    arrays=with_prefixes({"held_out": self._data.validator.state()})
                ),
            )
        self._only_weights = None
        log.warning(
            "Saved the weights of step %d without the replay buffers: %s", weights.step, why
        )

    def wait(self) -> None:
        super().wait()
        if self._verified is not None:  # here, so that it cannot change during a rollback
            self._learners.keep(*self._verified)
            self._verified = None

    # ------------------------------------------------------------ internals

    def _overdue(self) -> bool:
        return self._has_enough_steps() or self._is_time()

    def _work(self) -> tuple[int, int]:
        return self._training.steps, self._feed.pacing.samples

    def _is_time(self) -> bool:
        """Return whether steps or samples have been unsaved for too long."""
        if self._learners.initial_state is None:
            return False
        if self._must_save_end():
            return True
        return time.monotonic() >= self._save_by and self._work() != self._saved_work

    def _must_save_end(self) -> bool:
        """Return whether the data has ended, and a kill would cost samples of the steps to come.

        If outputs still wait for replay at that end, it is saved again once they have entered.
        """
        has_budget = self._config.replay.checkpoint_budget is not None
        is_at_risk = has_budget or resume.is_external_live_stream(self._plan)
        if not (is_at_risk and self._training.steps and self._trains_after_end()):
            return False
        if self._feed.pacing.samples == self._samples_at_end:
            return False
        return not (self._has_saved_end and self._data.ingest.ready)

    def _trains_after_end(self) -> bool:
        ingest = self._data.ingest
        has_ended = ingest.over() and ingest.status.state is StreamState.ENDED
        return has_ended and self._config.limits.steps_after_end > 0

    def _has_enough_steps(self) -> bool:
        steps = self._training.steps
        retry = steps > self._writing_step and self.storage.retry_due()
        due = self._training.checkpoint_after(self._taken * self._every, self._every)
        return steps >= due or retry

    def _take_replay_early(self) -> None:
        """Let replay take its part of the next checkpoint, and draw for the steps after it."""
        step = self._training.checkpoint_after(self._training.steps, self._every)
        if not self._replay_leads or self._busy() or self._overdue():
            return
        is_last = step >= (self._config.limits.max_steps or math.inf)
        if not (is_last or self._feed.snapshot_for(step)) and self._feed.can_take_snapshot(step):
            self._take_replay(step)

    def _can_take(self) -> bool:
        if not self._training.between_steps() or not self._learners.able():
            return False
        return not self._learners.loading()

    def _can_take_final(self) -> bool:
        return bool(self._learners.able())

    def _facts_of(self, weights: Weights) -> dict[str, Any]:
        ranking = self.best.ranking if self.best else None
        return (
            checkpoint_metadata(self._plan, digest_of_weights(weights.state))
            | describe_data(self._data.ingest)
            | ({BEST: ranking.fields()} if ranking else {})
        )

    def _lasting(self, reference: Any, state: Mapping[str, Array]) -> Any:
        """Return a reference that outlives the learner's machine, if the store has room for it."""
        if self._config.cluster.address is not None:
            with suppress(BillowError):
                return self._executor.keep(state)
        return reference

    def _extend(self, data: DataSnapshot, *, final: bool) -> RunSnapshot:
        is_regular = self._has_enough_steps() and not self._awaits_replay()
        by_time = not (final or is_regular)
        self._saved_work = self._work()
        self._save_by = time.monotonic() + UNSAVED_S
        if not by_time:
            self._taken = data.step // self._every
            # None is skipped before the first, which may be a diverging run's only good one.
            self._training.skip_checkpoints(self._apart_s)
        source = self._learners.source() or self._learners.able()[0]
        request = request_state(self._executor, self._training, source.node)
        snapshot = RunSnapshot(
            **vars(data),
            weights=request.reference,
            request=request,
            source=source.name,
            final=final,
            by_time=by_time,
            interim=by_time,
            after_end=self._trains_after_end(),
            server_bytes=_copied_bytes_per_server(self._data, self._plan),
            facts=describe_data(self._data.ingest),
        )
        self._has_saved_end = snapshot.after_end
        if snapshot.after_end and not data.plain["position"]["ahead"]:
            self._samples_at_end = self._feed.pacing.samples
        others = [name for name in self._learners.in_step() if name != source.name]
        checker = self._learners.members[others[0]] if others and not final else source
        snapshot.check = self._request_check(checker.node, final)  # beside the source's copy
        if final:
            snapshot.losses = self._validation.alone(source.node, data.moments)
        else:
            snapshot.losses = self._validation.shared(source.node, data.step, data.moments)
        if self.best and not by_time:
            snapshot.rivals = self.best.request(source.node, data.step, data.moments)
            snapshot.interim = final and not self._has_ended()
            if snapshot.interim:
                regular = self.best.ranking
                snapshot.facts = {**snapshot.facts, REGULAR_BEST: regular and regular.fields()}
        snapshot.nodes = self._training.reducers.state()
        snapshot.waiting.add(DIGEST)
        helpers = (snapshot.losses.learners() | {checker.name}) - {source.name}
        snapshot.waiting.update(helpers)
        shortcut = None
        if others and not (final or self.best):  # those two wait for the learners anyway
            shortcut = Shortcut(source=source.name, awaited=helpers)
        self._learners.agreed(
            partial(self._digest_arrived, snapshot),
            partial(self._learner_finished, snapshot),
            shortcut,
        )
        self._expect(snapshot, source.node, self._learners.silent_s)
        for reducer in self._training.reducers.nodes:
            self._expect(snapshot, reducer, self._timeout_s)
        for name in others if self._config.reducer.momentum else ():  # each holds its own
            self._expect(snapshot, self._learners.members[name].node, self._learners.silent_s)
        return snapshot

    def _request_check(self, learner: ActorHandle, final: bool) -> ActorFuture | None:
        if not hasattr(self._plan.learner, SELF_CHECK):
            return None
        return self._learners.validate(learner, SELF_CHECK, final)

    def _check_of(self, snapshot: RunSnapshot, digest: str) -> dict[str, Any]:
        """Return the metadata of the self-check, unless it was made with other weights."""
        call = snapshot.check
        if call is not None and snapshot.helpers.get(call.node.name, digest) == digest:
            with suppress(Exception):  # it must not cost the checkpoint
                return dict(self._executor.fetch(call.reference))
        return {}

    def _digest_arrived(self, snapshot: RunSnapshot, digest: str) -> None:
        snapshot.digest = digest
        if digest and digest != DISPUTED:
            self._unwritten = snapshot
        self._arrived(snapshot, DIGEST)

    def _learner_finished(self, snapshot: RunSnapshot, name: str, digest: str) -> None:
        if name in snapshot.waiting:  # its reply follows its work
            snapshot.helpers[name] = digest
            self._arrived(snapshot, name)

    def _verdict(self, snapshot: RunSnapshot, digest: str) -> dict[str, Any]:
        """Return the metadata on the validation loss, unless a learner scored other weights."""
        if any(snapshot.helpers.get(name, digest) != digest for name in snapshot.losses.learners()):
            return {}
        return self._validation.verdict(snapshot.losses, self._folder)

    def _start_write(self, snapshot: RunSnapshot) -> None:
        self._writing_step = snapshot.step
        super()._start_write(snapshot)

    def _failed(self, snapshot: RunSnapshot, node: ActorHandle, error: BillowError) -> None:
        if snapshot is self._snapshot and snapshot.by_time:  # the next one is due at once
            self._saved_work = (0, 0)
            self._save_by = 0.0
        elif snapshot is self._snapshot:
            self._taken -= 1
            self._training.skip_checkpoints(0.0)
        super()._failed(snapshot, node, error)
        self._learners.lose(node, error)
        self._training.reducers.lose(node, error)

    def _write(self, snapshot: RunSnapshot) -> None:
        began = time.monotonic()
        self._refused = True
        try:
            state = self._executor.fetch(snapshot.weights)
            digest = digest_of_weights(state)
            if snapshot.digest == DISPUTED:  # the next step resolves it
                raise CheckpointError("The learners' weights differ, and no majority agrees.")
            if digest != (snapshot.digest or digest):
                self._learners.doubt(snapshot.source)
                raise CheckpointError(
                    f"The weights of {snapshot.source} differ from those of most learners."
                )
            self._verified = snapshot.step, self._lasting(snapshot.weights, state)
            ranking, model_error = self._rank(snapshot)
            path = self._write_checkpoint(
                step=snapshot.step,
                state=state,
                moments=snapshot.moments,
                facts=checkpoint_metadata(self._plan, digest)
                | dict(snapshot.facts)
                | self._check_of(snapshot, digest)
                | self._verdict(snapshot, digest)
                | ({BEST: ranking.fields()} if ranking else {}),
                keep=self._config.learners.keep_checkpoints,
                rest=partial(self._rest, snapshot, state),
                run_tasks=run_here if self.frames_in_driver else self._shard_io.run,
            )
        except OnlyWeightsSaved as e:
            self._written(snapshot, ranking, state)
            self._refuse(e)
            name = checkpoint_path(self._folder, snapshot.step).name
            self._journal.write(
                "checkpoint/weights",
                value=name,
                step=snapshot.step,
                total_bytes=self.budget.total_bytes,
            )
            self._refused = isinstance(e.__cause__, BillowError)  # another attempt may succeed
            if not isinstance(e.__cause__, BillowError | OSError | SafetensorError):
                model_error = model_error or e.__cause__
            if model_error is not None:
                raise model_error from None
            return
        except BillowError as e:
            self._refuse(e)
            return
        self._refused = False
        self.error = ""
        self._written(snapshot, ranking, state)
        self._journal.write(
            "checkpoint/written",
            value=path.name,
            step=snapshot.step,
            wait_s=snapshot.wait_s,
            busy_s=time.monotonic() - began,
            total_bytes=self.budget.total_bytes,
            **({BEST: ranking.fields()} if ranking else {}),
        )
        if model_error is not None:
            raise model_error

    def _write_checkpoint(self, *, step: int, **contents: Any) -> Path:
        """Call `write_checkpoint`, and note whether the weights are on disk."""
        try:
            self.storage.require_folder()
            with self.budget.counting(step):
                path = write_checkpoint(self._folder / "checkpoints", step=step, **contents)
        except OnlyWeightsSaved:
            self.storage.note_success()
            raise
        except CheckpointError as e:
            self.storage.note_failure(e)
            raise
        self.storage.note_success()
        return path

    def _written(
        self, snapshot: RunSnapshot, ranking: Ranking | None, state: Mapping[str, Array]
    ) -> None:
        if snapshot.step >= self.saved_step:
            self.saved_step = snapshot.step
            self._only_weights = None
        if self._unwritten is snapshot:
            self._unwritten = None
        if self.best and not snapshot.interim:
            self.best.adopt(ranking, snapshot.step, state, snapshot.moments)

    def _rank(self, snapshot: RunSnapshot) -> tuple[Ranking | None, BaseException | None]:
        """Return the ranking, and any error in the model, which must not cost the checkpoint."""
        if self.best is None:
            return None, None
        try:
            return self.best.ranked(snapshot.step, snapshot.rivals), None
        except NodeLost:
            raise
        except Exception as e:
            return self.best.ranking, e

    def _rest(self, snapshot: RunSnapshot, state: Mapping[str, Array]) -> ResumeState:
        executor = self._executor
        on_nodes = []
        is_limited = self._config.replay.checkpoint_budget is not None and not snapshot.final
        if snapshot.server_bytes >= NODE_BYTES and len(snapshot.replay) > 1 and not is_limited:
            on_nodes = [
                NodeReplay(
                    shard=shard, state=executor.share(replay), size_bytes=snapshot.server_bytes
                )
                for shard, replay in snapshot.replay.items()
            ]
            snapshot = replace(snapshot, replay={})
        arrays = snapshot.arrays(ItemFetcher(executor))
        rest = ResumeState(arrays=arrays, plain=snapshot.plain, on_nodes=on_nodes)
        if not is_limited:
            return rest
        return self.budget.limit(rest, state, after_end=snapshot.after_end)


def _copied_bytes_per_server(data: DataPath, plan: Plan) -> int:
    """Estimate the size of a replay server's samples, or return 0 if it has references."""
    if data.feed.by_reference:
        return 0
    inserted = max(1, data.feed.pacing.samples)
    held = min(inserted, plan.config.parts * plan.shard_capacity)
    return data.driver.ledger.bytes.kept * held // inserted // len(data.feed.servers)


def request_state(executor: Executor, training: ModelTrainer, learner: ActorHandle) -> ActorFuture:
    """Ask a learner for its state, completed by any shards of the optimizer or of stages."""
    shares = training.reducers.shares()
    return executor.call(learner, "state", *([RefList(shares)] if shares else []))


def checkpoint_metadata(plan: Plan, digest: str) -> dict[str, Any]:
    """Return the metadata needed to use a checkpoint's weights."""
    return {
        "weights_digest": digest,
        "model": repr(plan.model),
        "optimizer": repr(plan.optimizer),
        "normaliser": repr(plan.normaliser),
        "chain": [repr(stage) for stage in plan.chain],
        "seed": plan.config.seed,
        plugin_code.KEY: plan.code,
        "kept": resume.fixed_settings(plan),
        **({"auto_steps": plan.auto_steps} if plan.auto_steps else {}),
    }


def describe_data(ingest: IngestCoordinator) -> dict[str, Any]:
    """Return the entry of checkpoint.json with the contract of the run's data."""
    return ingest.in_flight.contract().to_stored()
