"""The training loop. See docs/development/protocols.md.

    plan a block -> the ranks run it -> review their reports -> commit the finished steps

A fault changes only the next plan. The driver sees references and reports, but no gradient. While
all is well, it queues the next block behind the running one, so that the ranks never wait for it.
"""

from __future__ import annotations

import logging
import math
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from workflow.config.loader import Config
from workflow.errors import QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.training.block_errors import BlockErrors
from workflow.training.group import RankGroup, Replies, Request
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.membership.provisional import Provisional
from workflow.training.protocols import Auxiliaries, Planner, Review, StepResult
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.step_recorder import STORE_SHARE, StepRecorder

log = logging.getLogger(__name__)

OVERHEAD = 0.02  # blocks are longer if their fixed cost would exceed this share of their time
BLOCKS_AHEAD = 3  # the running one, the queued one, and one that is being drawn
AHEAD_BYTES = 2**27  # of a shard's copied batches, per second of a block; new pages are expensive
AHEAD_STEPS = 16  # which that limit always allows
GROWTH = 8  # the most by which a block is longer than the one before
SLOWDOWN = 4  # steps may take so many times as long as the last ones, without a timeout
MAX_FAILURES = 12  # in a row and of unknown cause; they must also last for the run's patience
WARN_FAILURES = 5
RETRY_S = 1.0  # between later attempts


class StepEngine(StepRecorder):
    """Runs the training steps of a run in blocks; implements `ModelTrainer`.

    Args:
        driver: The run's shared services.
        config: The run's config.
        feed: Supplies the micro-batches.
        learners: The actors that hold the whole model.
        group: The ranks that run the blocks.
        planner: Builds the planner, given the suspects, to which it may add.
    """

    def __init__(
        self,
        driver: DriverContext,
        config: Config,
        *,
        feed: BatchScheduler,
        learners: LearnerGroup,
        group: RankGroup,
        planner: Callable[[dict[str, str]], Planner],
    ) -> None:
        configured_bytes = config.cluster.object_store_mb * 2**20
        super().__init__(
            driver, feed, max_skipped=config.reducer.max_skipped, store_bytes=configured_bytes
        )
        self._store_bytes = driver.executor.store_bytes() or configured_bytes
        self._sent_until = 0  # the steps before this one are finished, or with the ranks
        self._draining = False
        self._provisional = Provisional()  # the validations behind the running block
        self._driver = driver
        self._config = config
        self._group = group
        self.learners = learners
        learners.suspects = self.suspects
        self.planner = planner(self.suspects)
        self._length = 1  # steps per block
        self._step_s = math.inf  # duration of a step, once it is known
        self._idle_since = time.monotonic()
        self._failures: list[float] = []  # times of unexplained ones since the last step
        self._checkpoints_resume_at = math.inf
        self._errors = BlockErrors(driver, learners, group)
        self._rewound = False  # the learners have lost the steps since the checkpoint
        learners.on_rewound = self._note_rewound
        group.on_failure = self._failed

    # ------------------------------------------------------------ the loop

    def turn(self) -> None:
        """Start the next block if the learners and its first step's micro-batches are ready."""
        if self._driver.dispatcher.now() >= self._checkpoints_resume_at:
            self._checkpoints_resume_at = math.inf
            self._no_checkpoint_until = min(self._no_checkpoint_until, self._sent_until)
        if self._group.busy():
            self._prefetch()
            self._queue()
            return
        self._draining = False
        if not self.learners.begin() or self._paused():
            return
        self._repeat_lost_steps()
        self.feed.redraw_lost()
        self._prefetch()
        steps = self.feed.peek(self._block_length(self.steps))
        if not steps:
            return
        plan = self.planner.plan(steps, self._step_s)
        if isinstance(plan, StepResult):  # the step has no gradient, so no rank is needed
            self.learners.steps += 1
            self._commit(plan)
        elif plan is not None:
            if self.first_step_at is not None:
                self.waited_s += time.monotonic() - self._idle_since
            self._group.call(plan, *self._sending(plan, self.steps))

    def drain(self) -> None:
        self._draining = True

    def _queue(self) -> None:
        """Send the next block, once all its micro-batches are ready."""
        first = self._sent_until
        if self._draining or first >= self._next_pause() or not self._group.can_queue():
            return
        length = self._block_length(first)
        running = max(0, first - self.steps)
        steps = self.feed.peek(running + length)[running:]
        if len(steps) < length or self._paused() or not self.planner.can_queue():
            return
        # A validation that starts now waits behind the running block, which may yet fail.
        self.learners.provisional = self._provisional
        try:
            self.before_queued_block(first)
        finally:
            self.learners.provisional = None
        plan = self.planner.plan_queued(steps, self._step_s)
        if plan is not None:
            self._group.queue(plan, *self._sending(plan, first))

    def _sending(self, block: Request, first: int) -> tuple[Callable[[Replies], None], float]:
        """Record a block as sent. Return its handler, and the time that its steps may take."""
        self._note_sent(first + block.steps)
        step_s = min(self._step_s, self._config.reducer.timeout_s)
        return partial(self._finished, first, block.steps), SLOWDOWN * block.steps * step_s

    def _note_sent(self, until: int) -> None:
        self._sent_until = until
        self.feed.note_training(until - self.steps)

    def _finished(self, first: int, length: int, replies: Replies) -> None:
        """Commit the steps of a block that count, and learn from how it went."""
        if first != self.steps:
            return  # an error in the previous block's review is ending the run
        review = self.planner.review(replies)
        for step in review.steps:
            self._commit(step)
        self._note_sent(self._sent_until if self._group.busy() else self.steps)
        review.finish()
        provisional = self._provisional
        self._provisional = Provisional()
        all_finished = replies.complete() and len(review.steps) == length
        provisional.settle(confirmed=all_finished and review.agreed and not replies.failed())
        if review.steps:
            self._failures = []
            self._rewound = False  # these steps have replaced any lost state
        if not all(step.event["reason"] for step in review.steps):
            self._errors.note_progress(self.steps)
        if replies.failed():
            self._failed(replies, review)
        elif review.step_s > 0:
            self._adapt_length(review)
        self._idle_since = time.monotonic()
        if not self._group.busy():
            self._repeat_lost_steps()
        self._prefetch()

    def _commit(self, result: StepResult) -> None:
        prepared = self.feed.take()
        assert prepared is not None
        self.record(prepared, result, saved_step=self.learners.saved_step)

    def _failed(self, replies: Replies, review: Review | None = None) -> None:
        """Journal a failure, and end the run if it is an error of user code or keeps recurring."""
        why = replies.why()
        now = self._driver.dispatcher.now()
        review = review or Review()
        self._journal.write("reduce/rolled_back", step=self.steps, why=why)
        self._length = 1
        if replies.inputs_lost():
            self.feed.redraw_lost(suspected=True)
            self.planner.drop_lost()
        if self._errors.handle(replies, review.failed_batches, self.steps + review.undone):
            return
        if not (review.explained or replies.died() or replies.raised()):
            self._failures.append(now)
            if len(self._failures) == WARN_FAILURES:
                log.warning("Step %d has failed %d times: %s", self.steps, WARN_FAILURES, why)
            if not (replies.late or replies.errors):
                self.planner.note_failure(why)
        if len(self._failures) > MAX_FAILURES and now - self._failures[0] > self._driver.patience_s:
            raise QuorumError(
                f"Step {self.steps} failed {len(self._failures)} times in a row. Check that the "
                f"learners can reach each other (billow doctor). The last reason: {why}"
            )

    def _paused(self) -> bool:
        now = self._driver.dispatcher.now()
        retrying = len(self._failures) > 2 and now < self._failures[-1] + RETRY_S
        return retrying or self.learners.loading() or self._errors.busy()

    # ------------------------------------------------------------ the length of a block

    def _adapt_length(self, review: Review) -> None:
        self._step_s = review.step_s
        wanted_s = max(self.planner.block_s, review.overhead_s / OVERHEAD)
        wanted = wanted_s / review.step_s
        self._length = math.ceil(min(self.planner.max_steps, wanted, GROWTH * self._length))

    def skip_checkpoints(self, for_s: float) -> None:
        every = self._config.learners.checkpoint_every
        # Where lost steps can be repeated exactly, that must remain so.
        kept = self._history.capacity(self.feed.step_bytes)
        skipped = max(0, kept - 2 * every) if kept >= every else sys.maxsize
        self._no_checkpoint_until = self.steps + skipped if for_s else -1
        self._checkpoints_resume_at = self._driver.dispatcher.now() + for_s

    def _next_checkpoint(self, after: int) -> int:
        due = self.checkpoint_after(after, self._config.learners.checkpoint_every)
        return min(due, self._config.limits.max_steps or due)

    def _next_pause(self) -> int:
        """Return the step of the next checkpoint, callback or fault, which no block crosses."""
        pauses = [fault.at_step for fault in self._config.faults if fault.at_step > self.steps]
        if self._config.callbacks:
            pauses.append(_next_multiple(self.steps, self._config.validation.evaluate_every))
        return min([self._next_checkpoint(self.steps), *pauses])

    def _block_length(self, first: int) -> int:
        """Divide the steps up to the next pause or validation evenly."""
        # A checkpoint that is skipped also ends a block, so that none depends on the time.
        periods = self._config.validation.evaluate_every, self._config.learners.checkpoint_every
        stop = min(self._next_pause(), *(_next_multiple(first, every) for every in periods))
        longest = max(1, min(self._length, self._room() // 2))
        left = max(1, stop - first)
        return math.ceil(left / math.ceil(left / longest))

    def _room(self) -> int:
        """Return the number of steps whose batches may be drawn ahead."""
        step_bytes = max(1, self.feed.step_bytes)
        room = STORE_SHARE * self._store_bytes / step_bytes
        if not self.feed.by_reference:
            ample_bytes = AHEAD_BYTES * max(1.0, self.planner.block_s) * self._config.parts
            room = min(room, max(AHEAD_STEPS, ample_bytes / step_bytes))
        return int(room)

    def _prefetch(self) -> None:
        """Have the next blocks' batches drawn during this one, without enlarging a checkpoint."""
        if self.planner.max_steps > 1:
            checkpoint = self._next_checkpoint(self.steps)
            if self.feed.snapshot_for(checkpoint) is not None:
                checkpoint = self._next_checkpoint(checkpoint)
            last = checkpoint + self._config.replay.prefetch - 1
            ahead = min(BLOCKS_AHEAD * self._length, self._room())
            if math.isinf(self.planner.block_s):  # inline, nothing is gained by drawing early
                ahead = self._block_length(self.steps)
            self.feed.look_ahead(self.steps, min(self.steps + ahead, last))

    # ------------------------------------------------------------ loss of all learners

    def _note_rewound(self) -> None:
        self._rewound = True
        if not self._group.busy():
            self._repeat_lost_steps()

    def _repeat_lost_steps(self) -> None:
        if self._rewound:
            self._rewound = False
            self.planner.cancel()
            self.repeat_from(self.learners.saved_step)
            self.learners.steps = self.steps

    # ------------------------------------------------------------ the rest of `ModelTrainer`

    @property
    def reducers(self) -> Auxiliaries:
        return self.planner.reducers

    @property
    def hardware(self) -> Mapping[str, Any]:
        """The `scheme` and the learners' `devices` of the last group."""
        return self._group.hardware

    def watch(self) -> None:
        self.feed.resting = self.planner.spared_batches()
        self._group.watch()
        self.planner.watch()

    def between_steps(self) -> bool:
        return not (self._group.busy() or self.planner.busy())

    def settled(self) -> bool:
        return not self._group.busy()

    def idle(self) -> bool:
        return self.between_steps() and self.feed.idle()

    def abandon_step(self) -> None:
        self.feed.note_training(0)
        self.planner.cancel()

    def excluded(self) -> list[str]:
        return self.planner.excluded()

    def avoid_interface(self, name: str) -> bool:
        return self._group.avoid_interface(name)

    def state(self) -> dict[str, Any]:
        return super().state() | self.planner.state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        super().load_state(state)
        self.planner.load_state(state)


def _next_multiple(step: int, every: int) -> int:
    return (step // every + 1) * every
