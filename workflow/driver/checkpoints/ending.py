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

from workflow.digests import digest_of_weights
from workflow.driver.checkpoints.checkpointer import Checkpointer, Weights, request_state
from workflow.driver.checkpoints.snapshot import LOADS_STATE
from workflow.driver.context import RunContext
from workflow.driver.factory import ActorFactory
from workflow.errors import BillowError, MachineLimit
from workflow.protocols import LAST_STEP
from workflow.runtime.dispatcher import TURN_S
from workflow.runtime.executor import InlineExecutor, gather_results
from workflow.types import Array
from workflow.utils.tracebacks import describe_error

log = logging.getLogger(__name__)

SETTLE_S = 30.0  # for pending calls after an error
LATE_S = 2.0  # for the other learners, once half of them have answered
ROOM_S = 2.0  # for Ray to notice that its full spill folder was diverted, and to spill again
ATTEMPTS = 3  # to get weights that the majority confirms

# After an error in one of these methods, or in handling its result, a state may be half changed.
CHANGES_WEIGHTS = LOADS_STATE | {"apply", "take_weights", "advance"}
CHANGES_REPLAY = frozenset({"serve", "discard_lost"})


def save_weights(run: RunContext, checkpointer: Checkpointer) -> None:
    """Save the weights of a run that ends between two steps. Errors of the run propagate."""
    if run.learners.initial_state is None or run.training.steps <= checkpointer.saved_step:
        return
    run.learners.close()
    if found := _Collector(run, tolerant=False).collect():
        state, reference = found
        weights = Weights(step=run.training.steps, state=state, moments=run.feed.moments)
        checkpointer.save_weights(weights, reference)


def save_after_error(
    run: RunContext,
    checkpointer: Checkpointer,
    error: BaseException,
    *,
    leave: Callable[[], None],
    feed_failed: bool,
) -> None:
    """Save as much as is intact. This raises no error of its own.

    Args:
        run: The run.
        checkpointer: Its checkpointer.
        error: What ended the run.
        leave: Disconnects the readers.
        feed_failed: Whether the error interrupted an insertion into replay.
    """
    if run.learners.initial_state is None:
        return
    checkpointer.frames_in_driver = True  # Ray may be unable to start a helper
    collector = _Collector(run, tolerant=True)
    why = "no healthy learner was left"
    attempt(run.learners.close)
    if found := attempt(collector.collect):
        state = found[0]
        attempt(run.training.abandon_step)
        learned = int(state[LAST_STEP]) + 1 if LAST_STEP in state else None
        why = _why_miscounted(run, learned)
        step = learned if why and learned is not None else run.training.steps
        weights = Weights(step=step, state=state, moments=run.feed.moments)
        attempt(partial(checkpointer.save_weights, weights))
    elif weights := attempt(partial(_from_optimizer_shards, run, checkpointer.saved_step)):
        attempt(partial(checkpointer.save_weights, weights))
    attempt(checkpointer.save_unwritten)
    if not checkpointer.lacks_rest():
        return
    if not why:
        attempt(leave)
        attempt(run.feed.discard_lost)
        collector.wait(lambda: not run.dispatcher.busy(), SETTLE_S)
        why = _why_replay_is_unusable(run, feed_failed)
    if not why:
        attempt(checkpointer.finish)
        why = checkpointer.error
    attempt(partial(checkpointer.give_up_rest, f"{why} after {type(error).__name__}"))


def save_after_abort(run: RunContext, checkpointer: Checkpointer) -> None:
    """Save only the weights, after a second Ctrl-C. This raises no error of its own."""
    if run.learners.initial_state is None:
        return
    log.warning("Aborting: saving only the weights. Press Ctrl-C again to lose them.")
    checkpointer.storage.waits = False
    if weights := attempt(partial(_ask_directly, run)):
        attempt(partial(checkpointer.save_weights, weights))
    attempt(checkpointer.save_unwritten)


def attempt(action: Callable[[], Any]) -> Any:
    """Return the result of an action, or log its error and return None."""
    try:
        return action()
    except Exception as e:
        log.warning("While saving the run: %s", describe_error(e))
        return None


def _ask_directly(run: RunContext) -> Weights | None:
    """Get the majority's weights without the dispatcher, whose handlers were interrupted."""
    nodes = {node.name: node for node in run.learners.evaluators()}
    calls = {name: run.executor.call(node, "digest") for name, node in nodes.items()}
    digests = gather_results(run.executor, calls, within_s=SETTLE_S)
    counts = Counter(digests.values())
    agreeing = [name for name, digest in digests.items() if 2 * counts[digest] > len(digests)]
    for name in agreeing:
        call = request_state(run, nodes[name])
        state = gather_results(run.executor, {name: call}, within_s=SETTLE_S).get(name)
        if state is None or digest_of_weights(state) != digests[name]:
            continue
        if LAST_STEP in state:
            return Weights(step=int(state[LAST_STEP]) + 1, state=state, moments=run.feed.moments)
        if run.training.settled():
            return Weights(step=run.training.steps, state=state, moments=run.feed.moments)
    return None


def _from_optimizer_shards(run: RunContext, saved_step: int) -> Weights | None:
    """Assemble the weights in the driver if the optimizer is sharded and no learner is left."""
    newest = run.learners.newest
    if newest is None or newest.step < saved_step or run.learners.source() is not None:
        return None
    earlier: list[Any] = []
    run.learners.state(earlier.append)  # without a source, that of the last checkpoint
    fetch = run.executor.fetch
    here = InlineExecutor()
    learner, _ = ActorFactory(here, run.plan, run.source.make_reader(), run.folder).learner(
        "learner-0"
    )
    here.result(here.call(learner, "load_state", fetch(earlier[0])))
    here.result(here.call(learner, "take_weights", newest.step, [*map(fetch, newest.shares)]))
    moments = [*map(fetch, run.training.reducers.shares())]
    state = here.result(here.call(learner, "state", moments))
    return Weights(step=newest.step + 1, state=state, moments=run.feed.moments)


def _why_miscounted(run: RunContext, learned: int | None) -> str:
    """Return why the driver's counters do not match weights that took `learned` steps, or ""."""
    steps = run.training.steps
    if learned is None:
        ahead = "train" in run.dispatcher.unrecorded
    else:
        ahead = learned > steps
    counted = steps == run.learners.steps == run.feed.next_step and not ahead
    unrecorded = run.dispatcher.unrecorded & CHANGES_WEIGHTS
    if counted and run.training.between_steps() and not unrecorded:
        return ""
    return "a step was unfinished"


def _why_replay_is_unusable(run: RunContext, feed_failed: bool) -> str:
    if feed_failed or (run.dispatcher.raised | run.dispatcher.unrecorded) & CHANGES_REPLAY:
        return "replay was half changed"
    return "a replay shard did not respond" if run.dispatcher.waits_for(run.feed.servers) else ""


class _Collector:
    """Gets the majority's weights from a closed group. If `tolerant`, it ignores further errors."""

    def __init__(self, run: RunContext, *, tolerant: bool) -> None:
        self._run = run
        self._tolerant = tolerant
        self._waited_for_room = False

    def collect(self) -> tuple[Mapping[str, Array], Any] | None:
        """Return a learner's state and its reference, or None if no learner has a healthy one."""
        run = self._run
        learners = self._run.learners
        self.wait(run.training.settled, SETTLE_S)
        self.wait(
            lambda: 2 * len(learners.in_step()) >= len(learners.able()), run.config.patience_s
        )
        for _ in range(ATTEMPTS):
            self.wait(lambda: len(learners.in_step()) == len(learners.able()), LATE_S)
            if run.dispatcher.raised & CHANGES_WEIGHTS:
                break
            if (found := self._ask()) and not run.dispatcher.raised & CHANGES_WEIGHTS:
                return found
        return None

    def _ask(self) -> tuple[Mapping[str, Array], Any] | None:
        run = self._run
        learners = self._run.learners
        source = learners.source()
        if source is None or source.name not in learners.in_step():
            return None
        call = request_state(run, source.node)
        states: list[Mapping[str, Array]] = []
        majority: list[str] = []

        def failed(error: BillowError) -> None:
            if isinstance(error, MachineLimit) and not self._waited_for_room:
                self._waited_for_room = True
                time.sleep(ROOM_S)
            else:
                learners.lose(source.node, error)

        run.dispatcher.expect(call, states.append, failed)
        learners.agreed(majority.append)
        self.wait(lambda: bool(majority) and call not in run.dispatcher, run.config.patience_s)
        run.dispatcher.forget(call)
        if not (states and majority and majority[0]):
            return None
        if digest_of_weights(states[0]) != majority[0]:
            learners.doubt(source.name)
            return None
        return states[0], call.reference

    def wait(self, done: Callable[[], bool], within_s: float) -> None:
        """Handle results until `done`, without starting new work."""
        run = self._run
        until = run.dispatcher.now() + within_s
        errors_left = 2 * len(run.dispatcher) + ATTEMPTS
        while not done() and run.dispatcher.now() < until and errors_left:
            if run.inline and not len(run.dispatcher):
                break
            try:
                run.dispatcher.turn(TURN_S)
                run.training.watch()
            except Exception:  # each pending call may raise the same error
                if not self._tolerant:
                    raise
                errors_left -= 1
