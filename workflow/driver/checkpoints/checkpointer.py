"""Take the checkpoints of a run with learners.

A checkpoint is a snapshot of the run's data between two training steps (see
`workflow.driver.checkpoints.snapshot`), with the state of the reducers and of one learner.

If the best checkpoint is kept, training waits for each comparison. Replay first draws exactly
`replay.prefetch` steps ahead, so that the validation samples and statistics, and with them the
result, do not depend on timing.

The weights are written first, and kept if the rest fails. When a run ends, they become a checkpoint
of their own before anything else is awaited; see `workflow.driver.checkpoints.ending`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import SafetensorError

from workflow.digests import digest_of_weights
from workflow.driver.checkpoints import resume
from workflow.driver.checkpoints.best_checkpoint import BestCheckpoint, Ranking
from workflow.driver.checkpoints.divergence import (
    FAILED_S,
    CheckpointValidation,
    LossCalls,
    checkpoint_verdict,
)
from workflow.driver.checkpoints.snapshot import DataSnapshot, SnapshotWriter
from workflow.driver.checkpoints.storage import Storage
from workflow.driver.context import RunContext
from workflow.driver.planning.plan import Plan
from workflow.errors import BillowError, CheckpointError, NodeLost
from workflow.ingest.coordinator import IngestCoordinator
from workflow.protocols import SELF_CHECK
from workflow.runtime.executor import ActorFuture, ActorHandle, ItemFetcher, RefList, gather_results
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
from workflow.training.membership.weight_agreement import DISPUTED
from workflow.types import Array
from workflow.utils.prefixes import with_prefixes

log = logging.getLogger(__name__)

WRITE_S = 0.2  # longest wait for a write between two passes of the loop, if training waits for it
NODE_BYTES = 2**22  # of copied samples in a replay server; the driver writes less itself
DIGEST = "digest"  # in `waiting`, until the majority's digest is known


@dataclass(eq=False, kw_only=True)
class RunSnapshot(DataSnapshot):
    """The state of a run at one moment. Its object references may still be pending."""

    weights: Any  # reference to a learner's state
    request: Any = None  # the call that returns it
    losses: LossCalls = field(default_factory=LossCalls)
    scored: set[str] = field(default_factory=set)  # digests of the other learners in `losses`
    check: ActorFuture | None = None  # returns the entry of the model's self-check
    rivals: Mapping[str, ActorFuture] = field(default_factory=dict)  # see `BestCheckpoint.request`
    interim: bool = False  # the run stops between two of its regular comparisons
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
        run: The run.
        resumed: The metadata of the checkpoint that it continues.

    Attributes:
        best: Ranks the checkpoints, if the best one is kept or decides when to stop.
        saved_step: The step of the newest weights on disk.
        storage: Knows whether the run folder can be written.
        frames_in_driver: Whether to write frames without the helpers on the shards' nodes.
    """

    def __init__(self, run: RunContext, resumed: Mapping[str, Any] | None = None) -> None:
        super().__init__(run)
        steps = run.training.steps
        self._run = run
        self._every = run.config.learners.checkpoint_every
        self._taken = steps // self._every
        self._validation = CheckpointValidation(run.executor, run.learners, run.validator)
        self.best: BestCheckpoint | None = None
        if run.config.validation.ranks_checkpoints:
            self.best = BestCheckpoint(
                run.config,
                run.folder,
                resumed or {},
                executor=run.executor,
                learners=run.learners,
                validator=run.validator,
                callbacks=run.callbacks,
            )
            if not steps % self._every and self.best.is_new(steps):
                self._taken -= 1  # a signal stopped the run before the comparison
        # Otherwise the draws, or what the checkpoint decides, depend on the steps before it.
        self._replay_leads = not (
            run.inline
            or self.best
            or run.config.callbacks
            or run.feed.wants_losses
            or run.feed.pacing.most
        )
        self._verified: tuple[int, Any] | None = None  # step and state, from the writer thread
        self._unwritten: RunSnapshot | None = None  # the newest, until its weights are on disk
        self._writing_step = steps
        self._only_weights: Weights | None = None  # what `save_weights` wrote, until more follows
        self.saved_step = steps
        self.storage = Storage(run.folder)
        self.frames_in_driver = False

    def due(self) -> bool:
        return super().due() and self._run.learners.prepared()

    def compares(self) -> bool:
        """Return whether training must wait for a comparison with the best checkpoint."""
        return self.best is not None and (self._busy() or self.due())

    def awaits_replay(self) -> bool:
        """Return whether a due comparison waits for replay to draw ahead."""
        run = self._run
        if self.best is None or run.feed.pacing.most or not self.due():
            return False
        ahead = run.config.replay.prefetch
        if len(run.feed.peek(ahead)) == ahead:
            return False
        return bool(run.ingest.ready) or not run.ingest.over()

    def turn(self) -> None:
        if self._writing is not None and self.best:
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
        run = self._run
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
            path = write(run.folder / "checkpoints")
        except CheckpointError as e:
            self._refuse(e)
            self.storage.save_elsewhere(weights.step, write)
            return
        self.saved_step = weights.step
        self._only_weights = weights
        run.journal.write("checkpoint/weights", value=path.name, step=weights.step)
        if reference is not None:
            run.learners.keep(weights.step, self._lasting(reference, weights.state))

    def save_unwritten(self) -> None:
        """Write the weights of the last checkpoint that was abandoned, if a majority had them."""
        with suppress(Exception):  # the run has an earlier error to report
            self.wait()
        if (snapshot := self._unwritten) is None or snapshot.step <= self.saved_step:
            return
        if not (snapshot.digest and self._run.executor.wait([snapshot.request], 0.0)):
            return
        state = self._run.executor.fetch(snapshot.weights)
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
        run = self._run
        verdict = {}
        with suppress(Exception):
            if (source := run.learners.source()) is not None:
                awaited = {DIGEST: run.executor.call(source.node, "digest")}
                results = gather_results(run.executor, awaited, within_s=FAILED_S)
                if results[DIGEST] == digest_of_weights(weights.state):
                    losses = self._validation.after_failure(source.node, weights.moments)
                    verdict = checkpoint_verdict(losses)
        with suppress(OnlyWeightsSaved):
            write_checkpoint(
                run.folder / "checkpoints",
                step=weights.step,
                state=weights.state,
                moments=weights.moments,
                facts=self._facts_of(weights) | verdict | {INCOMPLETE: why},
                keep=run.config.learners.keep_checkpoints,
                rest=lambda: ResumeState(arrays=with_prefixes({"held_out": run.validator.state()})),
            )
        self._only_weights = None
        log.warning(
            "Saved the weights of step %d without the replay buffers: %s", weights.step, why
        )

    def wait(self) -> None:
        super().wait()
        if self._verified is not None:  # here, so that it cannot change during a rollback
            self._run.learners.keep(*self._verified)
            self._verified = None

    # ------------------------------------------------------------ internals

    def _overdue(self) -> bool:
        steps = self._run.training.steps
        retry = steps > self._writing_step and self.storage.retry_due()
        return steps // self._every > self._taken or retry

    def _take_replay_early(self) -> None:
        """Let replay take its part of the next checkpoint, and draw for the steps after it."""
        run = self._run
        steps = run.training.steps
        step = (steps // self._every + 1) * self._every
        if not self._replay_leads or self._busy() or self._overdue():
            return
        is_last = step >= (run.config.limits.max_steps or math.inf)
        if not (is_last or run.feed.snapshot_for(step)) and run.feed.can_take_snapshot(step):
            self._take_replay(step)

    def _can_take(self) -> bool:
        run = self._run
        if not run.training.between_steps() or not run.learners.able():
            return False
        return not (self.awaits_replay() or run.learners.loading())

    def _can_take_final(self) -> bool:
        return bool(self._run.learners.able())

    def _facts_of(self, weights: Weights) -> dict[str, Any]:
        ranking = self.best.ranking if self.best else None
        return (
            checkpoint_metadata(self._run.plan, digest_of_weights(weights.state))
            | describe_data(self._run.ingest)
            | ({BEST: ranking.fields()} if ranking else {})
        )

    def _lasting(self, reference: Any, state: Mapping[str, Array]) -> Any:
        """Return a reference that outlives the learner's machine, if the store has room for it."""
        if self._run.config.cluster.address is not None:
            with suppress(BillowError):
                return self._run.executor.keep(state)
        return reference

    def _extend(self, data: DataSnapshot, *, final: bool) -> RunSnapshot:
        run = self._run
        self._taken = data.step // self._every
        source = run.learners.source() or run.learners.able()[0]
        request = request_state(run, source.node)
        snapshot = RunSnapshot(
            **vars(data),
            weights=request.reference,
            request=request,
            source=source.name,
            server_bytes=_copied_bytes_per_server(run),
            facts=describe_data(run.ingest),
            check=self._request_check(source.node),
        )
        if final:
            snapshot.losses = self._validation.alone(source.node, data.moments)
        else:
            snapshot.losses = self._validation.shared(source.node, data.step, data.moments)
        if self.best:
            snapshot.rivals = self.best.request(source.node, data.step, data.moments)
            snapshot.interim = final and run.status != "ended"
            if snapshot.interim:
                regular = self.best.ranking
                snapshot.facts = {**snapshot.facts, REGULAR_BEST: regular and regular.fields()}
        snapshot.nodes = run.training.reducers.state()
        snapshot.waiting.add(DIGEST)
        snapshot.waiting.update(snapshot.losses.learners() - {source.name})
        run.learners.agreed(
            partial(self._digest_arrived, snapshot), partial(self._learner_finished, snapshot)
        )
        self._expect(snapshot, source.node)
        for reducer in run.training.reducers.nodes:
            self._expect(snapshot, reducer, self._timeout_s)
        return snapshot

    def _request_check(self, learner: ActorHandle) -> ActorFuture | None:
        if not hasattr(self._run.plan.learner, SELF_CHECK):
            return None
        return self._run.learners.validate(learner, SELF_CHECK)

    def _check_of(self, call: ActorFuture | None) -> dict[str, Any]:
        with suppress(Exception):  # it must not cost the checkpoint
            return dict(self._run.executor.fetch(call.reference)) if call else {}
        return {}

    def _digest_arrived(self, snapshot: RunSnapshot, digest: str) -> None:
        snapshot.digest = digest
        if digest and digest != DISPUTED:
            self._unwritten = snapshot
        self._arrived(snapshot, DIGEST)

    def _learner_finished(self, snapshot: RunSnapshot, name: str, digest: str) -> None:
        if name in snapshot.waiting:  # its digest follows its share of the losses
            snapshot.scored.add(digest)
            self._arrived(snapshot, name)

    def _verdict(self, snapshot: RunSnapshot, digest: str) -> dict[str, Any]:
        """Return the metadata on the validation loss, unless a learner scored other weights."""
        if snapshot.scored - {digest}:
            return {}
        return checkpoint_verdict(snapshot.losses.results(self._run.executor))

    def _start_write(self, snapshot: RunSnapshot) -> None:
        self._writing_step = snapshot.step
        super()._start_write(snapshot)

    def _failed(self, snapshot: RunSnapshot, node: ActorHandle, error: BillowError) -> None:
        if snapshot is self._snapshot:
            self._taken -= 1  # the next one is due at once
        super()._failed(snapshot, node, error)
        self._run.learners.lose(node, error)
        self._run.training.reducers.lose(node, error)

    def _write(self, snapshot: RunSnapshot) -> None:
        run = self._run
        began = time.monotonic()
        self._refused = True
        try:
            state = run.executor.fetch(snapshot.weights)
            digest = digest_of_weights(state)
            if snapshot.digest == DISPUTED:  # the next step resolves it
                raise CheckpointError("The learners' weights differ, and no majority agrees.")
            if digest != (snapshot.digest or digest):
                run.learners.doubt(snapshot.source)
                raise CheckpointError(
                    f"The weights of {snapshot.source} differ from those of most learners."
                )
            self._verified = snapshot.step, self._lasting(snapshot.weights, state)
            ranking, model_error = self._rank(snapshot)
            path = self._write_checkpoint(
                step=snapshot.step,
                state=state,
                moments=snapshot.moments,
                facts=checkpoint_metadata(run.plan, digest)
                | dict(snapshot.facts)
                | self._check_of(snapshot.check)
                | self._verdict(snapshot, digest)
                | ({BEST: ranking.fields()} if ranking else {}),
                keep=run.config.learners.keep_checkpoints,
                rest=partial(self._rest, snapshot),
                run_tasks=run_here if self.frames_in_driver else self._shard_io.run,
            )
        except OnlyWeightsSaved as e:
            self._written(snapshot, ranking, state)
            self._refuse(e)
            name = checkpoint_path(run.folder, snapshot.step).name
            run.journal.write("checkpoint/weights", value=name, step=snapshot.step)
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
        run.journal.write(
            "checkpoint/written",
            value=path.name,
            step=snapshot.step,
            wait_s=snapshot.wait_s,
            busy_s=time.monotonic() - began,
            **({BEST: ranking.fields()} if ranking else {}),
        )
        if model_error is not None:
            raise model_error

    def _write_checkpoint(self, **contents: Any) -> Path:
        """Call `write_checkpoint`, and note whether the weights are on disk."""
        try:
            self.storage.require_folder()
            path = write_checkpoint(self._run.folder / "checkpoints", **contents)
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

    def _rest(self, snapshot: RunSnapshot) -> ResumeState:
        executor = self._run.executor
        on_nodes = []
        if snapshot.server_bytes >= NODE_BYTES and len(snapshot.replay) > 1:
            on_nodes = [
                NodeReplay(
                    shard=shard, state=executor.share(state), size_bytes=snapshot.server_bytes
                )
                for shard, state in snapshot.replay.items()
            ]
            snapshot = replace(snapshot, replay={})
        arrays = snapshot.arrays(ItemFetcher(executor))
        return ResumeState(arrays=arrays, plain=snapshot.plain, on_nodes=on_nodes)


def _copied_bytes_per_server(run: RunContext) -> int:
    """Estimate the size of a replay server's samples, or return 0 if it has references."""
    if run.feed.by_reference:
        return 0
    replay = run.config.replay
    inserted = max(1, run.feed.pacing.samples)
    held = min(inserted, run.config.parts * (replay.recent + replay.reservoir))
    return run.ledger.bytes.kept * held // inserted // len(run.feed.servers)


def request_state(run: RunContext, learner: ActorHandle) -> ActorFuture:
    """Ask a learner for its state, completed by any shards of the optimizer or of stages."""
    shares = run.training.reducers.shares()
    return run.executor.call(learner, "state", *([RefList(shares)] if shares else []))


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
    }


def describe_data(ingest: IngestCoordinator) -> dict[str, Any]:
    """Return the entry of checkpoint.json with the contract of the run's data."""
    return ingest.in_flight.contract().to_stored()
