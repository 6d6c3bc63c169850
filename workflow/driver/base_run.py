"""Build the data path of a run from its plan, and drive the main loop.

    producer ─▶ ingest (transform actors) ─▶ replay shards ─▶ trainer ─▶ summary

`BaseRun.go` is the entry point. The same loop drives inline actors and Ray actors.
"""

from __future__ import annotations

import logging
import math
import shutil
import signal
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from transforms.tables import input_frames
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.contract.cloud_columns import CloudColumns
from workflow.data.contract.extremes import by_channel
from workflow.data.types import Array, StreamState
from workflow.data.windows.steps import TARGET
from workflow.data.windows.trajectories import Spacing
from workflow.driver import ensembles, summary
from workflow.driver.checkpoints import missed_outputs, resume
from workflow.driver.checkpoints.data_path import DataPath
from workflow.driver.checkpoints.snapshot import SnapshotWriter
from workflow.driver.factory import ActorFactory, group_shards, stores_frames
from workflow.driver.ingest import build_ingest
from workflow.driver.monitoring.bottleneck import BottleneckMeter
from workflow.driver.monitoring.caches import CacheStarter
from workflow.driver.phase import Phase
from workflow.driver.planning.adapters import build_augmentation
from workflow.driver.planning.plan import Plan
from workflow.driver.planning.pretrained import PretrainedCheck
from workflow.driver.source import recording, sources
from workflow.driver.source.departure import Departure
from workflow.driver.source.source_restarts import SourceSupervisor
from workflow.errors import INIT_ADVICE, BillowError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.contracts import cloud_columns, spectrum_units
from workflow.ingest.local.trained_chain import may_augment, sample_spacing
from workflow.monitor.memory import MemorySampler
from workflow.monitor.previews.inversion_preview import SpectrumUnits
from workflow.runtime.dispatcher import Dispatcher, DriverContext, RestartBudget
from workflow.runtime.executor import (
    ActorHandle,
    Executor,
    InlineExecutor,
    OpenCall,
    gather_results,
)
from workflow.runtime.waits import STALLED_S
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.lookup import spectrum_mirrors
from workflow.scoring.quantities import Quantities
from workflow.state.journal import HOLD_S, RESUME, Journal, run_file
from workflow.state.ledger import Ledger
from workflow.state.liveness import LIMITS, Heartbeat
from workflow.system.garbage import collection_paused, collections_spaced, existing_objects_frozen
from workflow.system.limits import with_advice
from workflow.system.process.signals import StopRequests, StopWaiting, handling
from workflow.system.processes import process_identity
from workflow.system.tracebacks import describe_error, is_explained, user_lines
from workflow.system.warning_spool import UNLISTED
from workflow.training.protocols import Trainer
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.replay.pacing import make_pacing
from workflow.training.validation.fixed_set import FixedSet
from workflow.training.validation.neighbours import ReplaySearch
from workflow.training.validation.previews import predicted_fields
from workflow.training.validation.validator import Validator

log = logging.getLogger(__name__)

DROPS_FROM = 20  # boxes to receive before limits.max_dropped applies
LEAVE_S = 5.0  # timeout for transform actors to finish their outputs, and again to disconnect
STATIC_HINT = " If a field is static and written only once, list it in NextStep's 'given'."


class BaseRun(ABC):
    """The life cycle and the main loop of a run. A subclass supplies the trainer.

    For the arguments, see `Run`.
    """

    training: Trainer

    def __init__(
        self,
        plan: Plan,
        folder: Path,
        *,
        inline: bool,
        saved: resume.LoadedCheckpoint | None,
        signals: bool,
    ) -> None:
        plan = self.plan = plan if saved is None else resume.as_begun(plan, saved.facts)
        self.folder = folder
        self.inline = inline
        self._saved = None if saved is None else resume.as_continued(plan, saved)
        self.config = plan.config
        self.began = time.time()
        replay = self.config.replay
        self.ledger = Ledger(in_use=self.config.parts * plan.shard_capacity)
        self.journal = Journal(run_file(folder), "run", hold_s=HOLD_S)
        self.validator = Validator(
            self.config.validation,
            plan.learner,
            normaliser=plan.normaliser,
            journal=self.journal,
            fields=predicted_fields(plan.chain, plan.model),
            model=plan.model,
            history=windows.history if (windows := chains.time_windows(plan.chain)) else 0,
            frames=input_frames(plan.chain),
            converts=plan.scores_on_own_scale,
            batch_size=replay.batch_size,
            cut=plan.cut,
            cuts_domain=plan.cuts_domain,
        )
        self._fixed_set: FixedSet | None = None
        self._pretrained: PretrainedCheck | None = None
        if plan.pretrained is not None and saved is None:
            self._pretrained = PretrainedCheck(plan.pretrained, keeps_statistics=bool(plan.moments))
        self._compared: object = None  # what those two were last compared with
        self._signals = signals
        self._stop = StopRequests()
        self.status = "failed"
        self.reason = ""
        self.kind = ""
        self.losses: dict[str, dict[str, float]] = {}
        self.digests: dict[str, str] = {}
        self.peaks: dict[str, int] = {}
        self.damaged_frames = 0
        self._feed_failed = False
        self._reported_steps = 0
        self._stepped_at = time.monotonic()  # when the heartbeat last saw that number change
        self._knows_records = plan.records is not None
        self.restarts = RestartBudget(
            limit=self.config.learners.max_restarts,
            progress=lambda: getattr(getattr(self, "training", None), "steps", 0),
        )
        self.checkpointer: SnapshotWriter[Any] | None = None
        self.meter = BottleneckMeter(self, inline=inline, overlapping=not inline)
        self.departure = Departure(self.config, folder, inline=inline)
        self._caches = CacheStarter(folder, self.journal)
        self._memory = MemorySampler(
            self.journal, lambda: {h.pid: h.kind for h in self._local_actors() if h.pid}
        )

    # ------------------------------------------------------------ life cycle

    def go(self) -> dict[str, Any]:
        """Execute the run and return its summary, which is written even if the run fails."""
        with handling(self._stop.ask) if self._signals else nullcontext():
            return self._execute()

    def _execute(self) -> dict[str, Any]:
        if self._saved is not None:
            self.journal.write(RESUME, **resume.resume_event_fields(self._saved, self.folder))
            self.journal.size()  # flushes, so that the console omits the undone events
        self.journal.write(
            "run/start",
            **process_identity(),
            name=self.config.name,
            inline=self.inline,
            iterations=None if self.config.source.ensemble else self.plan.iterations,
            max_steps=self.config.limits.max_steps,
            steps_after_end=self.config.limits.steps_after_end,
        )
        self.source = self._make_source()
        self.recorders = recording.make_recorders(
            self.plan, self.folder, self.journal, inline=self.inline
        )
        executor: Executor | None = None
        self._heartbeat = Heartbeat(self.journal)
        self.departure.announce_start()
        try:
            if self.config.validation.data:  # before a simulation has to wait for it
                self._stop.waiting = True
                self._fixed_set = FixedSet(
                    self.config,
                    self.plan.chain,
                    self.plan.cut,
                    keeps_whole=self.validator.windows.whole is not None,
                )
            # Loading an inline producer, or connecting to a cluster, can block for minutes.
            if self.config.cluster.address is not None:
                self._stop.waiting = True
                executor = (
                    self._make_executor()
                )  # first, as it chooses the stream's network interface
            self._stop.waiting = self.inline
            ensembles.rewind(self.config, self.folder, self._saved)
            self.source.start()
            executor = executor or self._make_executor()
            self._stop.waiting = False
            self._build(executor)
            with existing_objects_frozen() if self.inline else collections_spaced():
                self._train()
            if self.status == "ended":
                self.reason = self.supervisor.after_the_end()
        except StopWaiting:
            self._set_outcome("stopped", f"by {self.stop_asked}, before training began")
        except BillowError as e:
            self._note_error(e, "\n".join([f"{type(e).__name__}: {e}", *user_lines(e)]))
            log.error("%s", self.reason, extra=UNLISTED)
        except Exception as e:  # from a plug-in, or a bug in Billow
            self._note_error(e, describe_error(e))
            log.error("%s", self.reason, exc_info=not is_explained(e), extra=UNLISTED)
        except BaseException as e:  # record it in the summary, then propagate
            self._set_outcome("failed", repr(e), type(e).__name__)
            raise
        finally:
            self._stop.waiting = False
            self._heartbeat.by_itself = True
            try:
                summary = self._close(executor)
            finally:
                self._heartbeat.close()
            self.journal.write(
                "run/end", value=self.status, why=self.reason, signal=self.stop_asked
            )
            self.journal.close()
        has_read = hasattr(self, "ingest") and self.ingest.in_flight.begun
        self.departure.complete(has_read=has_read, stopping=lambda: bool(self.stop_asked))
        return summary

    def _set_outcome(self, status: str, reason: str, kind: str = "") -> None:
        self.status = status
        self.kind = kind
        self.reason = reason

    def _note_error(self, error: Exception, reason: str) -> None:
        self._set_outcome("failed", reason, type(error).__name__)

    def _close(self, executor: Executor | None) -> dict[str, Any]:
        """Stop everything that the run started, then write and return the summary."""
        for step in self._closing_steps(executor):
            try:
                step()
            except Exception as e:  # the summary is still due
                if self.status != "failed":
                    self.fail(describe_error(e))
        try:
            return self._summary()
        finally:
            if executor is not None:
                executor.close()
            shutil.rmtree(self.folder / "replay", ignore_errors=True)  # samples beyond memory_mb

    def _closing_steps(self, executor: Executor | None) -> list[Callable[[], None]]:
        steps: list[Callable[[], None]] = [partial(self._leave_stream, executor), self.source.stop]
        if self.checkpointer is not None:
            steps.append(self.checkpointer.close)
        return steps

    def ask_to_stop(self, number: int = signal.SIGINT, frame: Any = None) -> None:
        """Stop at the next step boundary with a checkpoint, or at once on a repeated SIGINT."""
        self._stop.ask(number, frame)

    @property
    def stop_asked(self) -> str:
        """The name of the signal that requested a stop, or an empty string."""
        return self._stop.name

    def fail(self, reason: str) -> None:
        """Mark the run as failed, keeping the reason of an earlier failure."""
        log.error("%s", reason, extra=UNLISTED)
        earlier = self.reason if self.status == "failed" else ""
        self._set_outcome(
            "failed", "; ".join(filter(None, [earlier, reason])), earlier and self.kind
        )

    # ------------------------------------------------------------ building

    def _make_source(self) -> sources.Source:
        return sources.make_source(
            self.plan,
            self.folder,
            inline=self._source_is_inline(),
            first=resume.first_generation(self.plan, self._saved, self.journal.path),
        )

    def _source_is_inline(self) -> bool:
        return self.inline

    def _make_executor(self) -> Executor:
        if self.inline:
            return InlineExecutor()
        # Ray is imported only by runs that use it
        with collection_paused():
            from workflow.runtime.ray_executor import make_executor

        return make_executor(
            self.config,
            self.journal,
            stores=stores_frames(self.plan),
            stopping=lambda: bool(self.stop_asked),
        )

    def _build(self, executor: Executor) -> None:
        config = self.config
        plan = self.plan
        self.executor = executor
        self.dispatcher = Dispatcher(executor)
        self.restarts.machines_lost = executor.nodes_lost
        groups = group_shards(executor, plan)
        actors = ActorFactory(executor, plan, self.source.make_reader(), self.folder, groups)
        driver = DriverContext(
            executor=executor,
            dispatcher=self.dispatcher,
            ledger=self.ledger,
            journal=self.journal,
            restarts=self.restarts,
            patience_s=config.patience_s,
        )
        snapshots = not (self.inline or config.replay.memory_mb)  # of shards that copy samples
        self.feed = BatchScheduler(
            driver,
            pacing=make_pacing(config, inline=self.inline),
            normaliser=plan.normaliser,
            start=actors.shard,
            prepare=config.replay.prefetch,
            last_step=self._last_drawn_step(),
            lag=plan.lag,
            on_loss=ensembles.loss_listener(config, self.journal, inline=self.inline),
            on_insert=self.validator.note_training_samples,
            on_last=self.validator.last.pending.append,
            on_output=self.validator.spans.add,
            capacity=plan.shard_capacity if snapshots else 0,
            checkpointed=partial(
                resume.newest_replay_state,
                executor,
                self.folder,
                is_unfit=partial(resume.has_unfit_samples, plan),
            ),
            groups=groups,
        )
        self.feed.statistics.start_from(plan.moments)
        self._fix_validation_samples()
        self._build_training(driver, actors)
        self._build_ingest(driver, actors)
        self.data_path = DataPath(
            driver=driver,
            ingest=self.ingest,
            feed=self.feed,
            validator=self.validator,
            training=self.training,
        )
        baselines = self.validator.baselines
        baselines.weights = self._cell_weights
        self.validator.previews.channels = self._channels
        self.validator.previews.columns = self._cloud_columns
        self.validator.previews.spectrum_units = self._spectrum_units
        self.validator.rollouts.spacing = self._sample_spacing
        self.validator.rollouts.extremes = self._extremes
        self.validator.rollouts.channels = self._channels
        self.validator.rollouts.quantities = self._quantities
        self.validator.spans.has_ended = lambda: self.ingest.over() and not self.ingest.ready
        baselines.replay = ReplaySearch(executor, self.dispatcher, lambda: self.feed.shards)
        baselines.mirrors = spectrum_mirrors(build_augmentation(self.config, self.plan.chain))

    def _last_drawn_step(self) -> float:
        """Return the step limit, plus the steps that a comparison of checkpoints draws ahead."""
        config = self.config
        limit = config.limits.max_steps
        if not limit:
            return math.inf
        if not config.validation.ranks_checkpoints:
            return limit
        last_compared = limit - limit % config.learners.checkpoint_every
        return max(limit, last_compared + config.replay.prefetch)

    def _cell_weights(self) -> CellWeights:
        chain = self.plan.chain
        target = ModelAttributes(self.plan.model).target
        contract = self.ingest.in_flight.contract()
        return CellWeights.declared(contract, chain, target, placed=not may_augment(chain))

    def _spectrum_units(self) -> SpectrumUnits:
        return spectrum_units(self.ingest.in_flight.contract(), self.plan.chain)

    def _cloud_columns(self) -> CloudColumns:
        cloud = ModelAttributes(self.plan.model).cloud
        return cloud_columns(self.ingest.in_flight.contract(), self.plan.chain, cloud)

    def _sample_spacing(self) -> Spacing:
        in_flight = self.ingest.in_flight
        windows = in_flight.ordered.windows if in_flight.ordered else None
        augments = bool(self.config.replay.augment) and not self.plan.cuts_domain
        return sample_spacing(self.plan.chain, windows, in_flight.contract(), augments=augments)

    def _extremes(self) -> Array | None:
        in_flight = self.ingest.in_flight
        known = in_flight.ordered.windows.extremes if in_flight.ordered else {}
        return by_channel(known, in_flight.contract(), TARGET)

    def _quantities(self) -> Quantities:
        return Quantities(self.config.validation.quantities, self.ingest.in_flight.contract())

    def _channels(self, array: str = TARGET) -> list[str]:
        described = self.ingest.in_flight.contract().arrays.get(array)
        return [channel.label for channel in described.channels] if described else []

    def _fix_validation_samples(self) -> None:
        if self._fixed_set is not None:
            windows, store = self.validator.windows, stores_frames(self.plan)
            windows.fix(self._fixed_set.take_samples(self.executor, store=store))
            if windows.whole is not None:
                windows.whole.restore(self._fixed_set.take_whole(self.executor, store=store))
            self.validator.baselines.spans = self._fixed_set.spans

    @abstractmethod
    def _build_training(self, driver: DriverContext, actors: ActorFactory) -> None:
        """Set `training`."""

    def _build_ingest(self, driver: DriverContext, actors: ActorFactory) -> None:
        self.ingest = build_ingest(driver, self.plan, self.source, actors, inline=self.inline)
        self.supervisor = SourceSupervisor(
            self.source, self.ingest, self.training, self.config, self.journal
        )
        self.supervisor.begin()

    # ------------------------------------------------------------ checkpoints

    def totals(self) -> dict[str, Any]:
        """Return the times and the counts of faults that a resumed run continues."""
        return {
            "wall_s": time.time() - self.began,
            "restarts": self.replaced(),
            "damaged_frames": self.damaged_frames,
            "stage_s": self.meter.seconds(),
        }

    def written_bytes(self) -> int | None:
        """See `DataContext`."""
        return None

    def restore_data(self, saved: resume.LoadedCheckpoint) -> None:
        """Load everything but the state of the learners and reducers."""
        lost = resume.restore_data(self.data_path, self.plan, saved, generation=self.source.first)
        totals = saved.rest.plain
        self.began -= totals["wall_s"]
        self.meter.earlier = totals["stage_s"]
        self.restarts.earlier = totals["restarts"]
        self.damaged_frames = totals["damaged_frames"] + lost
        self.supervisor.note_resume()

    # ------------------------------------------------------------ the loop

    @abstractmethod
    def _train(self) -> None:
        """Restore any checkpoint, set the checkpointer, run `_loop`, and save the result."""

    def _loop(self) -> None:
        """Repeat these steps until the run is over. On Ray, only the fourth waits for actors."""
        assert self.checkpointer is not None
        self._heartbeat.turn()
        self._heartbeat.by_itself = False
        self._heartbeat.blocked_by = self._describe_inline_call
        try:
            while not self._finished():
                # 1. An inline simulation computes its next output.
                self._produce()

                # 2. Feed and train, unless the run waits for something that `Phase` names.
                # Inline, compiling and opening a stream block this thread, so a signal may raise.
                self._stop.waiting = self.inline and self._nothing_to_save()
                self._resize()
                phase = self._phase()
                if phase is Phase.TRAIN:
                    self.training.turn()  # the learners need not wait while batches are requested
                    self._feed()
                    if not self._at_step_limit():  # a turn can finish a step without any call
                        self.training.turn()
                elif phase is Phase.DRAW_AHEAD:
                    self.feed.look_ahead(self.training.steps, 0)
                    self._feed()
                elif phase is not Phase.SNAPSHOT:
                    self._feed(paused=True)  # only what the stall budget cannot hold back

                # 3. Read and transform further outputs, in every phase.
                self.ingest.turn()
                self._stop.waiting = False
                self.meter.turn(waiting=self.training.between_steps())

                # 4. Receive samples, batches and scores, and commit the steps that have finished.
                self._wait()

                # 5. Save: take the snapshot in the phase SNAPSHOT, once the shards have answered.
                self.checkpointer.turn()

                # 6. Look for timeouts, lost sources and too many dropped frames.
                self._supervise()

                # 7. Validate between two blocks, and after a snapshot of the same step.
                self._start_validations()
                self._report()
        finally:
            self._heartbeat.by_itself = True
            self.feed.release_snapshot()

    def _produce(self) -> None:
        """Step an inline producer. A stop request interrupts it, as its step may take hours."""
        try:
            self._stop.waiting = self.inline
            if not (self.inline and self.stop_asked):
                self.meter.time("produce", self.supervisor.produce)
            self._stop.waiting = False
        except StopWaiting:
            self._stop.waiting = False
            if self._nothing_to_save():
                raise

    @abstractmethod
    def _finished(self) -> bool:
        """Return whether the run is over, and set its status and reason."""

    def _nothing_to_save(self) -> bool:
        return not (self.ingest.iterations or self.training.steps)

    def _resize(self) -> None:  # noqa: B027
        """Add or remove learners on request."""

    def _phase(self) -> Phase:
        assert self.checkpointer is not None
        return self.checkpointer.phase()

    def _start_validations(self) -> None:  # noqa: B027
        """Start the validation and the callbacks that are due."""

    def _report(self) -> None:
        """Show that the run is alive and, if it is stalled, what it waits for."""
        if not self._heartbeat.due():
            return
        if self.training.steps != self._reported_steps:
            self._reported_steps = self.training.steps
            self._stepped_at = time.monotonic()
        self._heartbeat.turn(self._waiting_for())

    def _waiting_for(self) -> str:
        """Describe the actor or the data that holds up training, or return ""."""
        if self._producer_is_starting():
            return ""
        for_data = ""
        if self.training.idle():
            for_data = self.supervisor.waiting_for() or self.ingest.waiting_for()
        is_stalled = time.monotonic() - self._stepped_at > STALLED_S
        call = self.dispatcher.longest_wait() if is_stalled else None
        if call is None or call.waited_s < STALLED_S:
            return for_data
        return "; ".join(filter(None, [call.describe(), for_data]))

    def _describe_inline_call(self, waited_s: float) -> str:
        if waited_s < STALLED_S or not isinstance(self.executor, InlineExecutor):
            return ""
        running = self.executor.running()
        if running is None or self._producer_is_starting():
            return ""
        return OpenCall(*running, waited_s).describe()

    def _producer_is_starting(self) -> bool:
        """Loading and compiling are no stall. The status names them; see `RunStats.awaited`."""
        return self.plan.producer is not None and not self.ingest.in_flight.begun

    def _wait(self) -> None:
        """Wait for the results of actors, and pass them to their handlers."""
        self.dispatcher.turn(self.dispatcher.idle_wait_s())

    @abstractmethod
    def _supervise(self) -> None:
        """Do the periodic work, which includes `_supervise_source`."""

    def _feed(self, *, paused: bool = False) -> None:
        turn = self.feed.turn_in_pause if paused else self.feed.turn
        try:
            self.meter.time("feed", partial(turn, self.ingest.ready))
        except Exception:
            self._feed_failed = True  # an iteration may be consumed but not yet in replay
            raise

    def _supervise_source(self) -> None:
        self.ingest.watch()
        if self._saved is not None and self.supervisor.reopen_replaced_file():
            resume.account_for_replaced_file(self.data_path.driver, self._saved)
        self.supervisor.watch()
        self.departure.turn(self.ingest.contact)
        begun = self.ingest.in_flight.begun
        for name, recorder in self.recorders.items():
            recorder.watch(self.source, self.ingest.contacts()[name], begun=begun)
        if begun and self._saved is not None:
            if resume.is_external_live_stream(self.plan) or self.supervisor.file_was_replaced:
                missed_outputs.forget_repeated(self.ledger.entries, self.ingest.in_flight)
            self._saved = None  # free its copy of the replay buffers
        if not self._knows_records and (records := self.ingest.in_flight.records):
            self._knows_records = True
            chains.warn_of_ignored_records(self.plan.chain, records)
        self._watch_drops()
        if self._fixed_set or self._pretrained:
            self._compare_contracts()
        self.validator.fetch_new(self.executor, self.feed.held_out)
        self._memory.turn()
        self._caches.turn()

    def _compare_contracts(self) -> None:
        """Hold `init_from` and `validation.data` against what is known of the training data."""
        in_flight = self.ingest.in_flight
        contract = in_flight.contract()
        step = in_flight.ordered.windows.step if in_flight.ordered else None
        if step is not None and not (step.confirmed or self.ingest.over()):
            step = None
        if not in_flight.outcomes.samples or (contract, step) == self._compared:
            return
        self._compared = contract, step
        if self._pretrained is not None:
            self._pretrained.compare(contract)
        if self._fixed_set is not None and self._fixed_set.conform(contract, step):
            self._fix_validation_samples()

    def _at_step_limit(self) -> bool:
        limit = self.config.limits.max_steps
        return limit is not None and self.training.steps >= limit

    def _exhausted(self) -> bool:
        """Return whether the step limit or the end of the data is reached, and set the status."""
        if self._at_step_limit():
            limit = self.config.limits.max_steps
            self._set_outcome("stopped", f"limits.max_steps: {limit} reached", "limits.max_steps")
            return True
        if not (self.ingest.over() and not self.ingest.ready and self.training.idle()):
            return False
        if self.ingest.status.state is StreamState.PRODUCER_LOST:
            self._set_outcome("failed", self.supervisor.lost_for_good())
            return True
        if lost := self.ingest.stream_join.lost():
            self._set_outcome("failed", f"{self.ingest.stream} ended, but {lost}")
            return True
        after_end = self.config.limits.steps_after_end
        if lost_steps := self._steps_without_samples():
            self._set_outcome(
                "failed",
                f"The run has lost {lost_steps} of its planned steps: the checkpoint has none of "
                "replay's samples, and the source has no further ones. Its weights are intact. To "
                "train on, resume with a simulation that sends more.",
            )
            return True
        if self.feed.pacing.warm and self.feed.pacing.after_end < after_end:
            self.feed.pacing.end(after_end)
            return False
        self._set_outcome("ended", "")
        return True

    def _steps_without_samples(self) -> int:
        """Return the steps that are left at the end of the data, if a resume has emptied replay."""
        pacing, steps = self.feed.pacing, self.training.steps
        after_end = max(pacing.after_end, self.config.limits.steps_after_end)
        if self.feed.awaits_samples:
            return max(0, pacing.steps_for(pacing.samples, after_end=after_end) - steps)
        return after_end if steps and not pacing.warm else 0

    def _watch_drops(self) -> None:
        """Raise DataError if the fraction of dropped boxes exceeds limits.max_dropped."""
        received = self.ingest.in_flight.outcomes.received
        unusable = self.ingest.in_flight.outcomes.unusable
        limit = self.config.limits.max_dropped
        if received >= DROPS_FROM and unusable > limit * received:
            reasons = self.ledger.balance().reasons
            worst = max((r for r in reasons if r.startswith("dropped")), key=reasons.__getitem__)
            raise DataError(
                f"{unusable} of {received} frames were dropped, most by "
                f"{worst.removeprefix('dropped: ')}. The stream contains "
                f"{', '.join(self.ingest.in_flight.records)}.\nFix the stream or transforms.chain."
                + f" {INIT_ADVICE}"
                + (STATIC_HINT if "missing:" in worst else "")
                + f"\nlimits.max_dropped allows {limit:.0%}."
            )

    def _local_actors(self) -> list[ActorHandle]:
        handles = [*self._training_actors(), *self.feed.servers]
        handles += [reader.node for reader in self.ingest.all_readers()]
        if (ordered := self.ingest.in_flight.ordered) is not None:
            handles += ordered.actors.started.values()
        here = socket.gethostname()  # a remote pid would name an unrelated local process
        return [h for h in handles if h.host == here]

    def _training_actors(self) -> list[ActorHandle]:
        return []

    # ------------------------------------------------------------ the end

    def _stop_reading(self) -> None:
        # A resume could not read again what the readers have taken from such a stream.
        keeps_all = self._stopping_signal() and resume.is_external_live_stream(self.plan)
        if keeps_all:
            self.ingest.finish_reading(LEAVE_S)
        self._leave_stream(self.executor)
        if keeps_all:
            self.ingest.in_flight.hold_out_last()
            self.feed.insert_all(self.ingest.ready)

    def _leave_stream(self, executor: Executor | None) -> None:
        """Disconnect all readers, which unblocks a writer that is waiting for them."""
        self.departure.announce_end(
            self.status,
            signal="" if self.kind in LIMITS else self._stopping_signal(),
            writer_has_left=hasattr(self, "supervisor") and self.supervisor.writer_has_left(),
        )
        if executor is not None and hasattr(self, "ingest"):
            newest = max((r.last_iteration for r in self.ingest.readers.values()), default=-1)
            seen = {"": None if self.ingest.status.over() else newest}
            seen |= self.ingest.stream_join.seen()
            for name, recorder in self.recorders.items():
                recorder.finish(seen[name])
            gather_results(executor, self.ingest.leave(), within_s=LEAVE_S)

    def _stopping_signal(self) -> str:
        return self.stop_asked

    def replaced(self) -> int:
        """Return the number of actor and producer restarts, including those before a resume."""
        comebacks = self.supervisor.reconnections if hasattr(self, "supervisor") else 0
        return self.restarts.earlier + self.restarts.count + comebacks

    def divergence(self) -> dict[str, Any] | None:
        """Return the summary's `divergence`."""
        return None

    def _summary(self) -> dict[str, Any]:
        if self.status == "failed":
            self.reason = with_advice(self.reason)
        return summary.write_summary(self)
