"""Finish a run that has ended without an error: save and validate its final weights.

Learners may still fail meanwhile. They are then replaced, and the steps that they lost repeated.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from workflow.driver import summary
from workflow.driver.checkpoints import ending
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.driver.context import RunContext
from workflow.runtime.dispatcher import TURN_S
from workflow.runtime.executor import RESULT_TIMEOUT_S, ActorHandle

log = logging.getLogger(__name__)

DRAIN_S = 60.0  # timeout for pending calls at the end of a run
VALIDATION_PATIENCE = 10  # times learners.timeout_s, for the final validation
SLOW_VALIDATION = "The final validation did not finish. Raise learners.timeout_s if it is slow."


class Conclusion:
    """The work after the last step.

    Args:
        run: The run, which receives the losses, digests and memory peaks.
        checkpointer: Its checkpointer.
        leave: Disconnects the readers.
        watch_faults: Continues the injected faults, given the step.
    """

    def __init__(
        self,
        run: RunContext,
        checkpointer: Checkpointer,
        *,
        leave: Callable[[], None],
        watch_faults: Callable[[int], None],
    ) -> None:
        self._run = run
        self._checkpointer = checkpointer
        self._leave = leave
        self._watch_faults = watch_faults
        self._last_step = run.training.steps

    def carry_out(self) -> None:
        """Save and validate the final weights, trying again as long as learners fail meanwhile."""
        run = self._run
        ending.save_weights(run, self._checkpointer)
        self._drain_calls()
        repeated = False  # once, for a learner that was frozen and has recovered
        while True:
            if self._weights_lost():
                self._recover_weights()
                self._drain_calls()
                continue
            learners = run.learners.able()
            problem = self._measure()
            if not problem:
                return
            self._drain_calls()  # notices dead and frozen learners
            same_learners = run.learners.able() == learners
            if same_learners and problem == SLOW_VALIDATION and not repeated:
                repeated = True
            elif same_learners or (run.stop_asked and not run.learners.able()):
                run.fail(problem)
                return

    def _drain_calls(self) -> None:
        """Wait for all pending calls without starting new work."""
        run = self._run
        self._leave()
        run.learners.close()
        run.feed.discard_lost()
        until = run.dispatcher.now() + DRAIN_S
        while len(run.dispatcher) and run.dispatcher.now() < until:
            if run.stop_asked and run.learners.able() and not run.dispatcher.busy():
                break  # a replacement may never get its resources
            self._turn()
            self._watch_faults(run.training.steps)
        run.validator.windows.collect(run.executor, run.feed.held_out)

    def _turn(self) -> None:
        self._run.dispatcher.turn(TURN_S)
        self._run.learners.watch()
        self._run.training.watch()

    def _weights_lost(self) -> bool:
        run = self._run
        if run.learners.initial_state is None or run.stop_asked:
            return False
        return not run.learners.able() or run.training.steps < self._last_step

    def _recover_weights(self) -> None:
        """Replace learners that died after the last step, and repeat the steps that they lost."""
        run = self._run
        run.learners.reopen()
        while self._weights_lost() or not run.training.between_steps():
            if run.training.steps < self._last_step and not run.stop_asked:
                run.feed.turn(deque())
                run.training.turn()
            self._turn()

    def _measure(self) -> str:
        """Collect digests, write the final checkpoint and validate. Return what went wrong."""
        run = self._run
        if not run.learners.prepared():
            return ""
        run.digests = self._collect_digests()
        if run.learners.initial_state is None:
            return ""
        problem = self._save()  # first, so that a resumed run does not see the final validation
        if run.learners.able():
            validated = self._validate()
            failure = SLOW_VALIDATION
        else:
            validated = False
            failure = "No learner was left to validate."
        if problem or validated or run.stop_asked:
            return problem
        return failure

    def _collect_digests(self) -> dict[str, str]:
        run = self._run
        digests = summary.collect_digests(run.executor, run.learners.able())
        if not (digests and run.config.learners.stages):
            return digests
        names = [node.name for node in run.training.reducers.nodes] or [*digests]
        return dict.fromkeys(names, *digests.values())  # of the joined stages

    def _save(self) -> str:
        """Write the final checkpoint. Return what went wrong."""
        checkpointer = self._checkpointer
        checkpointer.finish()
        if not checkpointer.error:
            return ""
        if checkpointer.saved_step >= self._run.training.steps:
            return f"The final checkpoint is incomplete: {checkpointer.error}"
        return f"The final weights were not saved: {checkpointer.error}"

    def _validate(self) -> bool:
        """Validate the first and the final weights. Return False if that did not finish."""
        run = self._run
        patience_s = 0.0 if run.stop_asked else VALIDATION_PATIENCE * run.config.learners.timeout_s
        run.losses = run.validator.conclude(
            run.executor,
            run.learners.able()[0].node,
            run.training.steps,
            run.feed.moments,
            run.learners.initial_state,
            within_s=max(RESULT_TIMEOUT_S, patience_s),
            learners=run.learners,
        )
        if run.losses and run.callbacks.can_run():
            run.callbacks.run(run.learners.able()[0].node, run.training.steps, run.feed.moments)
            until = run.dispatcher.now() + max(RESULT_TIMEOUT_S, patience_s)
            while run.callbacks.pending() and run.dispatcher.now() < until:
                self._turn()
        run.peaks = summary.peak_memory(run.executor, self._live_actors())
        has_samples = run.validator.can_validate(run.feed.moments)
        if self._checkpointer.best and not has_samples:
            log.warning("There were no validation samples to choose the best checkpoint with.")
        if run.config.callbacks and not has_samples:
            log.warning("There were no validation samples to call the callbacks with.")
        return bool(run.losses) or not has_samples

    def _live_actors(self) -> list[ActorHandle]:
        run = self._run
        return [
            *(member.node for member in run.learners.able()),
            *(reader.node for reader in run.ingest.readers.values() if reader.disconnected),
            *(
                p.node
                for p in run.ingest.stream_join.streams
                if p.node is not None and p.disconnected
            ),
            *run.feed.servers,
            *run.training.reducers.nodes,
        ]
