"""Finish a run that has ended without an error: save and validate its final weights.

Learners may still fail meanwhile. They are then replaced, and the steps that they lost repeated.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from workflow.config.loader import Config
from workflow.driver import summary
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.driver.checkpoints.data_path import DataPath
from workflow.runtime.dispatcher import TURN_S
from workflow.runtime.executor import RESULT_TIMEOUT_S, ActorHandle
from workflow.training.protocols import ModelTrainer
from workflow.training.validation.callbacks import CallbackScheduler

log = logging.getLogger(__name__)

DRAIN_S = 60.0  # timeout for pending calls at the end of a run
VALIDATION_PATIENCE = 10  # times learners.timeout_s, for the final validation
SLOW_VALIDATION = "The final validation did not finish. Raise learners.timeout_s if it is slow."


class Conclusion:
    """The work after the last step.

    Args:
        data: The run's data path.
        training: Has the learners.
        checkpointer: Writes the final checkpoint.
        config: The run's config.
        callbacks: Are called with the final weights.
        is_stopping: Returns whether a signal has asked the run to stop.
        leave: Disconnects the readers.
        watch_faults: Continues the injected faults, given the step.

    Attributes:
        losses: The validation losses of the "first" and the "last" weights.
        digests: Those of the final weights, by learner.
        peaks: The largest memory of each process.
    """

    def __init__(
        self,
        data: DataPath,
        training: ModelTrainer,
        checkpointer: Checkpointer,
        *,
        config: Config,
        callbacks: CallbackScheduler,
        is_stopping: Callable[[], bool],
        leave: Callable[[], None],
        watch_faults: Callable[[int], None],
    ) -> None:
        self._executor = data.driver.executor
        self._dispatcher = data.driver.dispatcher
        self._journal = data.driver.journal
        self._ingest = data.ingest
        self._feed = data.feed
        self._validator = data.validator
        self._training = training
        self._learners = training.learners
        self._config = config
        self._callbacks = callbacks
        self._is_stopping = is_stopping
        self._checkpointer = checkpointer
        self._leave = leave
        self._watch_faults = watch_faults
        self._last_step = training.steps
        self.losses: dict[str, dict[str, float]] = {}
        self.digests: dict[str, str] = {}
        self.peaks: dict[str, int] = {}

    def carry_out(self) -> str:
        """Write the final checkpoint and validate it, trying again as long as learners fail.

        Returns:
            What went wrong, or "".
        """
        self._drain_calls()
        repeated = False  # once, for a learner that was frozen and has recovered
        while True:
            if self._weights_lost():
                self._recover_weights()
                self._drain_calls()
                continue
            learners = self._learners.able()
            problem = self._measure()
            if not problem:
                return ""
            self._drain_calls()  # notices dead and frozen learners
            same_learners = self._learners.able() == learners
            if same_learners and problem == SLOW_VALIDATION and not repeated:
                repeated = True
            elif same_learners or (self._is_stopping() and not self._learners.able()):
                return problem

    def _drain_calls(self) -> None:
        """Wait for all pending calls without starting new work."""
        self._leave()
        self._learners.close()
        self._feed.discard_lost()
        until = self._dispatcher.now() + DRAIN_S
        while len(self._dispatcher) and self._dispatcher.now() < until:
            if self._is_stopping() and self._learners.able() and not self._dispatcher.busy():
                break  # a replacement may never get its resources
            self._turn()
            self._watch_faults(self._training.steps)
        self._validator.fetch_new(self._executor, self._feed.held_out)

    def _turn(self) -> None:
        self._dispatcher.turn(TURN_S)
        self._learners.watch()
        self._training.watch()

    def _weights_lost(self) -> bool:
        if self._learners.initial_state is None or self._is_stopping():
            return False
        return not self._learners.able() or self._training.steps < self._last_step

    def _recover_weights(self) -> None:
        """Replace learners that died after the last step, and repeat the steps that they lost."""
        self._learners.reopen()
        while self._weights_lost() or not self._training.between_steps():
            if self._training.steps < self._last_step and not self._is_stopping():
                self._feed.turn(deque())
                self._training.turn()
            self._turn()

    def _measure(self) -> str:
        """Collect digests, write the final checkpoint and validate. Return what went wrong."""
        if not self._learners.prepared():
            return ""
        self.digests = self._collect_digests()
        if self._learners.initial_state is None:
            return ""
        self._announce("the final checkpoint")
        problem = self._save()  # first, so that a resumed run does not see the final validation
        if self._learners.able():
            count = len(self._validator.windows.samples())
            self._announce(f"the final validation on {count} sample(s)")
            self._fetch_untrained()
            validated = self._validate()
            failure = SLOW_VALIDATION
        else:
            validated = False
            failure = "No learner was left to validate."
        if problem or validated or self._is_stopping():
            return problem
        return failure

    def _fetch_untrained(self) -> None:
        """Let the next outputs serve as the last ones, if the run stops before its stream."""
        last = self._validator.last
        if not len(last.windows):
            untrained = self._ingest.in_flight.untrained()
            last.pending += [one.sample_lists() for one in untrained if not one.is_repeated]
            last.fetch_new(self._executor)

    def _announce(self, work: str) -> None:
        self._journal.write("run/finishing", why=work)
        self._journal.size()  # flushes

    def _collect_digests(self) -> dict[str, str]:
        digests = summary.collect_digests(self._executor, self._learners.able())
        if not (digests and self._config.learners.stages):
            return digests
        names = [node.name for node in self._training.reducers.nodes] or [*digests]
        return dict.fromkeys(names, *digests.values())  # of the joined stages

    def _save(self) -> str:
        """Write the final checkpoint. Return what went wrong."""
        checkpointer = self._checkpointer
        checkpointer.finish()
        if not checkpointer.error:
            return ""
        if checkpointer.saved_step >= self._training.steps:
            return f"The final checkpoint is incomplete: {checkpointer.error}"
        return f"The final weights were not saved: {checkpointer.error}"

    def _validate(self) -> bool:
        """Validate the first and the final weights. Return False if that did not finish."""
        patience_s = (
            0.0 if self._is_stopping() else VALIDATION_PATIENCE * self._config.learners.timeout_s
        )
        self.losses = self._validator.conclude(
            self._executor,
            self._learners.able()[0].node,
            self._training.steps,
            self._feed.moments,
            self._learners.initial_state,
            within_s=max(RESULT_TIMEOUT_S, patience_s),
            learners=self._learners,
            best=self._checkpointer.best.weights() if self._checkpointer.best else None,
            in_haste=self._is_stopping(),
        )
        if self.losses and self._callbacks.can_run():
            self._callbacks.run(
                self._learners.able()[0].node, self._training.steps, self._feed.moments
            )
            until = self._dispatcher.now() + max(RESULT_TIMEOUT_S, patience_s)
            while self._callbacks.pending() and self._dispatcher.now() < until:
                self._turn()
        self.peaks = summary.peak_memory(self._executor, self._live_actors())
        has_samples = self._validator.can_validate(self._feed.moments)
        if self._checkpointer.best and not has_samples:
            log.warning("There were no validation samples to choose the best checkpoint with.")
        if self._config.callbacks and not has_samples:
            log.warning("There were no validation samples to call the callbacks with.")
        return bool(self.losses) or not has_samples

    def _live_actors(self) -> list[ActorHandle]:
        return [
            *(member.node for member in self._learners.able()),
            *(reader.node for reader in self._ingest.all_readers() if reader.disconnected),
            *self._feed.servers,
            *self._training.reducers.nodes,
        ]
