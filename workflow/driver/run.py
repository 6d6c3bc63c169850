"""A run whose learners train a model. Its main loop is in `workflow.driver.base_run`."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from workflow.driver.base_run import BaseRun
from workflow.driver.checkpoints import catch_up, resume
from workflow.driver.checkpoints.checkpointer import (
    Checkpointer,
    checkpoint_metadata,
)
from workflow.driver.checkpoints.divergence import AS_TRAINED, CheckpointValidation, find_divergence
from workflow.driver.checkpoints.ending import Ending, attempt
from workflow.driver.checkpoints.snapshot import LOADS_STATE
from workflow.driver.checks.study import check_study
from workflow.driver.conclusion import Conclusion
from workflow.driver.factory import ActorFactory
from workflow.driver.folder import write_json
from workflow.driver.monitoring import remedy
from workflow.driver.monitoring.telemetry import Telemetry, start_telemetry
from workflow.driver.phase import Phase
from workflow.driver.planning.plan import Plan
from workflow.driver.scaling import Scaler
from workflow.driver.training import build_trainer
from workflow.errors import CheckpointError, ConfigError
from workflow.runtime.dispatcher import TURN_S, DriverContext
from workflow.runtime.executor import (
    ActorHandle,
    Executor,
    actor_index,
)
from workflow.runtime.faults import FaultInjector
from workflow.state.checkpoint import checkpoint_path, inference_weights
from workflow.state.plugin_code import changed_code
from workflow.state.step_log import StepLog
from workflow.state.verdict_file import VERDICT
from workflow.system.commands import spelled
from workflow.system.process.signals import StopWaiting
from workflow.training.protocols import ModelTrainer
from workflow.training.validation.callbacks import CallbackScheduler

log = logging.getLogger(__name__)


class Run(BaseRun):
    """One execution of a plan.

    Args:
        plan: The components to run.
        folder: An existing run folder.
        inline: Run every actor in the calling thread, without Ray.
        on_turn: Called on every pass of the main loop.
        saved: The checkpoint to resume from.
        past: Step log of an earlier run. Each update then uses the same gradients as it did.
        signals: Stop with a checkpoint on SIGINT, SIGTERM, SIGUSR1 and SIGUSR2.

    Attributes:
        refused: Whether it failed because it could not continue from `saved`.
        refresh: Updates a display. Another thread calls it during the work after the last step.
    """

    training: ModelTrainer
    checkpointer: Checkpointer | None

    def __init__(
        self,
        plan: Plan,
        folder: Path,
        *,
        inline: bool,
        on_turn: Callable[[], None] = lambda: None,
        saved: resume.LoadedCheckpoint | None = None,
        past: StepLog | None = None,
        signals: bool = False,
    ) -> None:
        super().__init__(plan, folder, inline=inline, saved=saved, signals=signals)
        self._on_turn = on_turn
        self._past = past
        self._first_step = None if saved is None else saved.facts["step"]
        self._restoring = False
        self._is_resizing = False
        self._faults = FaultInjector(self.config.faults, self.journal, self._pid, self._note_kill)
        self._telemetry: Telemetry | None = None
        self.refused = False
        self.refresh: Callable[[], None] = lambda: None
        self._schedule = check_study(self.plan, self.plan.length, resumed=saved is not None)
        if inline and self.config.faults:
            log.warning(
                spelled("faults: an inline run has no processes to signal. Run without --inline.")
            )

    def advanced(self) -> bool:
        """Return whether a resumed run has trained beyond its checkpoint."""
        if self.checkpointer is None:
            return False
        return max(self.training.steps, self.checkpointer.saved_step) > (self._first_step or 0)

    def written_bytes(self) -> int | None:
        return self.checkpointer.budget.total_bytes if self.checkpointer else None

    def divergence(self) -> dict[str, Any] | None:
        if self.checkpointer is None:  # training has not begun
            return None
        if self.losses:
            losses = {**self.losses, AS_TRAINED: self.validator.last_as_trained}
        else:
            losses = self._losses_after_failure()
        return find_divergence(losses, self.folder, self.training.steps)

    def _losses_after_failure(self) -> dict[str, dict[str, float]]:
        """Validate a run that failed early, perhaps because its gradients overflowed."""
        with suppress(Exception):  # any part of the run may be missing or broken
            if self.status == "failed" and self.training.steps:
                validation = CheckpointValidation(
                    self.executor, self.learners, self.validator, self.plan.model
                )
                return validation.after_failure(self.learners.able()[0].node, self.feed.moments)
        return {}

    def _note_error(self, error: Exception, reason: str) -> None:
        super()._note_error(error, reason)
        if self._first_step is None or self.advanced():
            return
        unloaded = hasattr(self, "dispatcher") and bool(self.dispatcher.raised & LOADS_STATE)
        mismatch = isinstance(error, ConfigError | CheckpointError)
        self.refused = self._restoring or unloaded or mismatch

    def _closing_steps(self, executor: Executor | None) -> list[Callable[[], None]]:
        steps = [self._faults.close]
        if self._telemetry is not None:
            steps.append(self._telemetry.close)
        return steps + super()._closing_steps(executor)

    def _build_training(self, driver: DriverContext, actors: ActorFactory) -> None:
        self.training = build_trainer(driver, self.plan, actors, self.feed, self._past)
        self.learners = self.training.learners
        self.feed.keeps_untrained = self.validator.new_outputs.is_possible
        self.training.before_queued_block = self._validate
        if self.config.learners.schedule:
            self.training.on_rate = self._schedule.add
        self.callbacks = CallbackScheduler(
            driver,
            self.config,
            folder=self.folder,
            learners=self.learners,
            windows=self.validator.windows,
            normaliser=self.plan.normaliser,
            describe=self._describe_model,
            first_step=self._first_step or 0,
        )

    def _describe_model(self) -> dict[str, Any]:
        """Leave out the ranges, as validation samples may lie where training has yet to go."""
        contract = replace(self.ingest.in_flight.contract(), ranges={}, region=())
        return checkpoint_metadata(self.plan, "") | contract.to_stored()

    def _train(self) -> None:
        self._telemetry = start_telemetry(self)
        self._check_model()
        facts = self._saved.facts if self._saved else None
        if self._saved is not None:
            self._restoring = True
            self.restore_data(self._saved)
            resume.restore_learners(self.data_path, self.training, self.plan, self._saved)
            self._restoring = False
            if not self._saved.complete:
                self._catch_up(self._saved)
            self._faults.resume(self.training.steps)
        checkpointer = self.checkpointer = Checkpointer(
            self.data_path,
            self.totals,
            inline=self.inline,
            plan=self.plan,
            folder=self.folder,
            training=self.training,
            callbacks=self.callbacks,
            has_ended=lambda: self.status == "ended",
            resumed=facts,
        )
        ending = Ending(
            self.data_path.driver,
            self.training,
            self.feed,
            checkpointer,
            inline=self.inline,
            make_factory=self._factory_on,
        )
        leave = partial(self._leave_stream, self.executor)
        try:
            self._scaler = Scaler(self.plan, self.folder, self.training)
            self._loop()
            if self.learners.initial_state is None and self.stop_asked:
                raise StopWaiting  # the learners may never get their resources
            self._schedule.compare(self.training.steps, is_all=self.status == "ended")
            ending.save_weights()
            self._conclude(checkpointer)
        except (Exception, SystemExit) as e:
            self._stop.waiting = False
            ending.save_after_error(e, leave=leave, feed_failed=self._feed_failed)
            raise
        except KeyboardInterrupt as e:
            if not isinstance(e, StopWaiting):
                ending.save_after_abort()
            raise
        attempt(partial(checkpointer.give_up_rest, checkpointer.error))

    def _factory_on(self, executor: Executor) -> ActorFactory:
        return ActorFactory(executor, self.plan, self.source.make_reader(), self.folder)

    def _conclude(self, checkpointer: Checkpointer) -> None:
        conclusion = Conclusion(
            self.data_path,
            self.training,
            checkpointer,
            config=self.config,
            callbacks=self.callbacks,
            is_stopping=lambda: bool(self.stop_asked),
            leave=self._stop_reading,
            watch_faults=self._faults.turn,
        )
        over = threading.Event()

        def keep_showing() -> None:
            while not over.wait(1.0):
                self.refresh()

        display = threading.Thread(target=keep_showing, daemon=True)
        display.start()
        try:
            problem = conclusion.carry_out()
        finally:
            over.set()
            display.join()
            self.losses = conclusion.losses
            self.digests = conclusion.digests
            self.peaks = conclusion.peaks
        if self.losses:
            self._save_verdict()
        if problem:
            self.fail(problem)
        elif self.losses:
            self._name_remedy()

    def _save_verdict(self) -> None:
        checkpoint = checkpoint_path(self.folder, self.validator.judged_step)
        if checkpoint.is_dir():
            write_json(checkpoint / VERDICT, self.validator.verdict().to_stored())

    def _name_remedy(self) -> None:
        steps = self.training.steps
        self.validator.remedy = remedy.likely_remedy(self.plan, self.validator, steps, self.losses)
        if self.validator.remedy:
            self.journal.write(remedy.EVENT, step=steps, why=self.validator.remedy)

    def _check_model(self) -> None:
        """Check that the model that is resumed, or that of `init_from`, is still the same."""
        model, saved = self.plan.model, self._saved
        if saved is not None:
            from learners.inference.self_check import verify_weights

            allowed = self.config.learners.allow_changed_code
            with changed_code(allowed=allowed, option="learners.allow_changed_code=true"):
                verify_weights(model, inference_weights(saved.state), saved.facts, saved.path)
        elif self.plan.pretrained is not None:
            from learners.replica.pretrained import verify_pretrained

            verify_pretrained(model, {**self.plan.pretrained, "seed": self.config.seed})

    def _catch_up(self, saved: resume.LoadedCheckpoint) -> None:
        """Read the data again that a checkpoint's weights were trained on, and that it lacks."""
        steps = catch_up.CatchUp(self.plan, saved, self.journal.path, self.training, self.feed)
        while steps.remain() and not (self.supervisor.file_was_replaced or self._exhausted()):
            if self.stop_asked:
                raise StopWaiting
            self.meter.time("produce", self.supervisor.produce)
            taken = steps.turn(self.ingest.ready)
            self.ingest.turn()
            self.dispatcher.turn(0.0 if taken else TURN_S)
            self._supervise_source()
            self._on_turn()
        steps.finish(stream_has_ended=self.supervisor.needs_no_writer)

    def _resize(self) -> None:
        self._is_resizing = not self._scaler.turn()

    def _phase(self) -> Phase:
        of_checkpoint = super()._phase()
        if of_checkpoint is not Phase.TRAIN:
            return of_checkpoint
        if self.callbacks.pending() or self.callbacks.stop:
            return Phase.CALLBACKS
        return Phase.RESIZE if self._is_resizing else Phase.TRAIN

    def _supervise(self) -> None:
        """Do the periodic work: timeouts, recorders, fault injection and telemetry."""
        self.learners.watch()
        self.training.watch()
        self._supervise_source()
        self._faults.turn(self.training.steps)
        if self._telemetry is not None:
            self._telemetry.turn()

    def _start_validations(self) -> None:
        """While blocks follow each other without a gap, the engine calls `_validate` instead."""
        assert self.checkpointer is not None
        if not self.training.settled():
            return  # a block is running, so the learners' weights are changing
        if not self._phase().precedes_snapshot:  # score the statistics that the checkpoint gets
            self._validate(self.training.steps)
        if not self.checkpointer.compares():  # a comparison may call them itself
            self.callbacks.watch(self.training.steps, self.feed.moments)

    def _report(self) -> None:
        super()._report()
        self._on_turn()

    def _validate(self, step: int) -> None:
        moments = self.feed.moments_after(step)
        self.validator.start_if_due(self.executor, self.learners, step, moments)
        untrained = [*self.feed.untrained(step), *islice(self.ingest.ready, 1)]
        if untrained and step:
            self.validator.score_new_outputs(self.executor, self.learners, step, moments, untrained)

    def _waiting_for(self) -> str:
        has_learner = self.learners.initial_state is not None and self.learners.able()
        if not (has_learner and self.training.steps) and (shortage := self.executor.shortage()):
            return shortage
        return super()._waiting_for()

    def _finished(self) -> bool:
        if self.stop_asked:
            self._set_outcome("stopped", f"by {self.stop_asked}")
            self.training.drain()
            return self.training.between_steps()
        if not self.learners.prepared():
            return False  # the learners do not hold the trained weights yet
        assert self.checkpointer is not None
        if self.checkpointer.compares() or self.callbacks.pending():
            return False
        if self.callbacks.stop:
            self._set_outcome("stopped", f"by the callback {self.callbacks.stop}")
            return self.training.between_steps()
        if (best := self.checkpointer.best) and best.ranking and best.exhausted():
            criterion = self.config.validation.criterion or "validation loss"
            why = f"no lower {criterion} since step {best.ranking.step}"
            self._set_outcome("stopped", f"validation.patience: {why}", "validation.patience")
            return True
        return self._exhausted()

    def _pid(self, name: str) -> int | None:
        if name == "producer" or name.startswith("rank-"):
            return self.source.pid(name)
        if name == "recorder":
            return self.recorders[""].pid if self.recorders else None
        if name.startswith("shard-"):
            name = self.feed.shards[actor_index(name)].name  # of its server
        return next((h.pid for h in self._local_actors() if h.name == name), None)

    def _note_kill(self, pid: int, why: str) -> None:
        for actor in self._local_actors():
            if actor.pid == pid:
                actor.known_death = why

    def _training_actors(self) -> list[ActorHandle]:
        return [*(m.node for m in self.learners.members.values()), *self.training.reducers.nodes]


def make_run(
    plan: Plan,
    folder: Path,
    *,
    inline: bool,
    on_turn: Callable[[], None] = lambda: None,
    saved: resume.LoadedCheckpoint | None = None,
) -> Run:
    """Return a run that SIGINT, SIGTERM, SIGUSR1 and SIGUSR2 stop with a checkpoint."""
    return Run(plan, folder, inline=inline, on_turn=on_turn, saved=saved, signals=True)
