"""Save what a run has learned when it ends: first the weights, then what a resume needs.

After an error any part of the run may be broken, so each step here is bounded in time and may fail
without preventing the next. The weights need only one live learner and the disk.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from workflow.data.arrays.digests import digest_of_weights
from workflow.data.protocols import LAST_STEP
from workflow.data.types import Array
from workflow.driver.checkpoints.checkpointer import Checkpointer, Weights, request_state
from workflow.driver.checkpoints.snapshot import LOADS_STATE
from workflow.driver.factory import ActorFactory
from workflow.errors import BillowError, MachineLimit
from workflow.runtime.dispatcher import TURN_S, UNLIMITED, DriverContext
from workflow.runtime.executor import Executor, InlineExecutor, gather_results
from workflow.system.tracebacks import describe_error
from workflow.training.protocols import ModelTrainer
from workflow.training.replay.batch_scheduler import BatchScheduler

log = logging.getLogger(__name__)

SETTLE_S = 30.0  # for pending calls after an error
LATE_S = 2.0  # for the other learners, once half of them have answered
ROOM_S = 2.0  # for Ray to notice that its full spill folder was diverted, and to spill again
ATTEMPTS = 3  # to get weights that the majority confirms

# After an error in one of these methods, or in handling its result, a state may be half changed.
CHANGES_WEIGHTS = LOADS_STATE | {"apply", "take_weights", "advance"}
CHANGES_REPLAY = frozenset({"serve", "discard_lost"})


class Ending:
    """Saves a run that ends, in whichever way.

    Args:
        driver: The run's shared services.
        training: Has the learners.
        feed: Has the statistics, and replay.
        checkpointer: Writes the files.
        inline: Whether all actors run in the driver's thread.
        make_factory: Returns what starts the run's actors on another executor.
    """

    def __init__(
        self,
        driver: DriverContext,
        training: ModelTrainer,
        feed: BatchScheduler,
        checkpointer: Checkpointer,
        *,
        inline: bool,
        make_factory: Callable[[Executor], ActorFactory],
    ) -> None:
        self._executor = driver.executor
        self._dispatcher = driver.dispatcher
        self._collector = partial(_Collector, driver, training, inline=inline)
        self._training = training
        self._learners = training.learners
        self._feed = feed
        self._checkpointer = checkpointer
        self._make_factory = make_factory

    def save_weights(self) -> None:
        """Save the weights of a run that ends between two steps. Errors of the run propagate."""
        is_saved = self._training.steps <= self._checkpointer.saved_step
        if self._learners.initial_state is None or is_saved:
            return
        self._learners.close()
        if found := self._collector(tolerant=False).collect():
            state, reference = found
            weights = Weights(step=self._training.steps, state=state, moments=self._feed.moments)
            self._checkpointer.save_weights(weights, reference)

    def save_after_error(
        self, error: BaseException, *, leave: Callable[[], None], feed_failed: bool
    ) -> None:
        """Save as much as is intact. This raises no error of its own.

        Args:
            error: What ended the run.
            leave: Disconnects the readers.
            feed_failed: Whether the error interrupted an insertion into replay.
        """
        if self._learners.initial_state is None:
            return
        self._checkpointer.frames_in_driver = True  # Ray may be unable to start a helper
        collector = self._collector(tolerant=True)
        why = "no healthy learner was left"
        attempt(self._learners.close)
        if found := attempt(collector.collect):
            state = found[0]
            attempt(self._training.abandon_step)
            learned = int(state[LAST_STEP]) + 1 if LAST_STEP in state else None
            why = self._why_miscounted(learned)
            step = learned if why and learned is not None else self._training.steps
            weights = Weights(step=step, state=state, moments=self._feed.moments)
            attempt(partial(self._checkpointer.save_weights, weights))
        elif weights := attempt(self._from_optimizer_shards):
            attempt(partial(self._checkpointer.save_weights, weights))
        attempt(self._checkpointer.save_unwritten)
        if not self._checkpointer.lacks_rest():
            return
        if not why:
            attempt(leave)
            attempt(self._feed.discard_lost)
            collector.wait(lambda: not self._dispatcher.busy(), SETTLE_S)
            why = self._why_replay_is_unusable(feed_failed)
        if not why:
            attempt(self._checkpointer.finish)
            why = self._checkpointer.error
        attempt(partial(self._checkpointer.give_up_rest, f"{why} after {type(error).__name__}"))

    def save_after_abort(self) -> None:
        """Save only the weights, after a second Ctrl-C. This raises no error of its own."""
        if self._learners.initial_state is None:
            return
        log.warning("Aborting: saving only the weights. Press Ctrl-C again to lose them.")
        self._checkpointer.storage.waits = False
        if weights := attempt(self._ask_directly):
            attempt(partial(self._checkpointer.save_weights, weights))
        attempt(self._checkpointer.save_unwritten)

    def _ask_directly(self) -> Weights | None:
        """Get the majority's weights without the dispatcher, whose handlers were interrupted."""
        nodes = {node.name: node for node in self._learners.evaluators()}
        calls = {name: self._executor.call(node, "digest") for name, node in nodes.items()}
        digests = gather_results(self._executor, calls, within_s=SETTLE_S)
        counts = Counter(digests.values())
        agreeing = [name for name, digest in digests.items() if 2 * counts[digest] > len(digests)]
        for name in agreeing:
            call = request_state(self._executor, self._training, nodes[name])
            state = gather_results(self._executor, {name: call}, within_s=SETTLE_S).get(name)
            if state is None or digest_of_weights(state) != digests[name]:
                continue
            if LAST_STEP in state:
                return Weights(
                    step=int(state[LAST_STEP]) + 1, state=state, moments=self._feed.moments
                )
            if self._training.settled():
                return Weights(step=self._training.steps, state=state, moments=self._feed.moments)
        return None

    def _from_optimizer_shards(self) -> Weights | None:
        """Assemble the weights here if the optimizer is sharded and no learner is left."""
        newest = self._learners.newest
        has_learner = self._learners.source() is not None
        if has_learner or newest is None or newest.step < self._checkpointer.saved_step:
            return None
        earlier: list[Any] = []
        self._learners.state(earlier.append)  # without a source, that of the last checkpoint
        fetch = self._executor.fetch
        here = InlineExecutor()
        learner, _ = self._make_factory(here).learner("learner-0")
        here.result(here.call(learner, "load_state", fetch(earlier[0])))
        here.result(here.call(learner, "take_weights", newest.step, [*map(fetch, newest.shares)]))
        moments = [*map(fetch, self._training.reducers.shares())]
        state = here.result(here.call(learner, "state", moments))
        return Weights(step=newest.step + 1, state=state, moments=self._feed.moments)

    def _why_miscounted(self, learned: int | None) -> str:
        """Return why the counters do not match weights that took `learned` steps, or ""."""
        steps = self._training.steps
        if learned is None:
            ahead = "train" in self._dispatcher.unrecorded
        else:
            ahead = learned > steps
        counted = steps == self._learners.steps == self._feed.next_step and not ahead
        unrecorded = self._dispatcher.unrecorded & CHANGES_WEIGHTS
        if counted and self._training.between_steps() and not unrecorded:
            return ""
        return "a step was unfinished"

    def _why_replay_is_unusable(self, feed_failed: bool) -> str:
        failed_methods = self._dispatcher.raised | self._dispatcher.unrecorded
        if feed_failed or failed_methods & CHANGES_REPLAY:
            return "replay was half changed"
        if self._dispatcher.waits_for(self._feed.servers):
            return "a replay shard did not respond"
        return ""


def attempt(action: Callable[[], Any]) -> Any:
    """Return the result of an action, or log its error and return None."""
    try:
        return action()
    except Exception as e:
        log.warning("While saving the run: %s", describe_error(e))
        return None


class _Collector:
    """Gets the majority's weights from a closed group. If `tolerant`, it ignores further errors."""

    def __init__(
        self, driver: DriverContext, training: ModelTrainer, *, inline: bool, tolerant: bool
    ) -> None:
        self._driver = driver
        self._dispatcher = driver.dispatcher
        self._training = training
        self._inline = inline
        self._tolerant = tolerant
        self._waited_for_room = False

    def collect(self) -> tuple[Mapping[str, Array], Any] | None:
        """Return a learner's state and its reference, or None if no learner has a healthy one."""
        learners = self._training.learners
        self.wait(self._training.settled, SETTLE_S)
        self.wait(self._none_to_await, self._driver.patience_s)
        for _ in range(ATTEMPTS):
            self.wait(lambda: len(learners.in_step()) == len(learners.able()), LATE_S)
            if self._dispatcher.raised & CHANGES_WEIGHTS:
                break
            if (found := self._ask()) and not self._dispatcher.raised & CHANGES_WEIGHTS:
                return found
        return None

    def _none_to_await(self) -> bool:
        """A learner whose call has raised an error stays behind, with no call pending."""
        learners = self._training.learners
        return 2 * len(learners.in_step()) >= len(learners.able()) or not len(self._dispatcher)

    def _ask(self) -> tuple[Mapping[str, Array], Any] | None:
        learners = self._training.learners
        source = learners.source()
        if source is None or source.name not in learners.in_step():
            return None
        call = request_state(self._driver.executor, self._training, source.node)
        states: list[Mapping[str, Array]] = []
        majority: list[str] = []

        def failed(error: BillowError) -> None:
            if isinstance(error, MachineLimit) and not self._waited_for_room:
                self._waited_for_room = True
                time.sleep(ROOM_S)
            else:
                learners.lose(source.node, error)

        self._dispatcher.expect(call, states.append, failed, UNLIMITED)  # forgotten below
        learners.agreed(majority.append)
        self.wait(lambda: bool(majority) and call not in self._dispatcher, self._driver.patience_s)
        self._dispatcher.forget(call)
        if not (states and majority and majority[0]):
            return None
        if digest_of_weights(states[0]) != majority[0]:
            learners.doubt(source.name)
            return None
        return states[0], call.reference

    def wait(self, done: Callable[[], bool], within_s: float) -> None:
        """Handle results until `done`, without starting new work."""
        until = self._dispatcher.now() + within_s
        errors_left = 2 * len(self._dispatcher) + ATTEMPTS
        while not done() and self._dispatcher.now() < until and errors_left:
            if self._inline and not len(self._dispatcher):
                break
            try:
                self._dispatcher.turn(TURN_S)
                self._training.watch()
            except Exception:  # each pending call may raise the same error
                if not self._tolerant:
                    raise
                errors_left -= 1
