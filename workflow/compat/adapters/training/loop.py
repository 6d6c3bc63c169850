"""Training steps that the driver coordinates one at a time.

    BatchScheduler -> micro-batches -> LearnerGroup -> gradients -> Aggregator -> update

If a learner is dead or slow, another recomputes its micro-batch, so the update is bitwise
unchanged. Byzantine-tolerant rules are the exception: each learner may contribute only one
gradient, so a failed learner is reported as missing from the update.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.compat.adapters.training.aggregation.base import Aggregator, StepGradients
from workflow.compat.adapters.training.learner_group import UpdatedLearnerGroup
from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.ingest import partition
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, actor_index
from workflow.state.step_log import StepLog
from workflow.training.batch_scheduler import BatchScheduler, PreparedStep
from workflow.training.protocols import StepResult
from workflow.training.step_recorder import StepRecorder
from workflow.training.voting import VoteCoordinator, VoteResult

log = logging.getLogger(__name__)

NON_FINITE = "non-finite"  # how reducers begin this reason for rejecting a gradient
TRIES = 3  # attempts per micro-batch; limited because the data may be what crashes learners


@dataclass
class TrainingStep:
    """A training step in progress."""

    prepared: PreparedStep
    parts: dict[str, int]  # learner -> assigned micro-batch
    waiting: dict[str, ActorFuture] = field(default_factory=dict)  # pending gradients
    owed: set[str] = field(default_factory=set)  # learners whose micro-batch needs dispatching
    asked: Counter[str] = field(default_factory=Counter)  # attempts, by assigned learner
    offers: dict[str, ActorFuture] = field(default_factory=dict)
    losses: dict[str, float] = field(default_factory=dict)  # by learner
    digests: Mapping[str, str] = field(default_factory=dict)  # by micro-batch, when voting
    unverified: frozenset[str] = frozenset()  # micro-batches without a majority
    non_finite: bool = False  # a loss or gradient was NaN or infinite
    began: float = field(default_factory=lambda: time.monotonic())  # [s]

    @property
    def number(self) -> int:
        return self.prepared.step


class TrainingLoop(StepRecorder):
    """Runs training steps, one at a time."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        feed: BatchScheduler,
        team: UpdatedLearnerGroup,
        reducers: Aggregator,
        quorum: int,
        deadline_s: float,
        max_skipped: int,
        stand_in: bool,
        past: StepLog | None = None,
        voting: Callable[[dict[str, str]], VoteCoordinator] | None = None,
        rotate: bool = True,
        mean: bool = False,
        store_bytes: int = 0,
    ) -> None:
        super().__init__(driver, feed, max_skipped=max_skipped, store_bytes=store_bytes)
        self._inbox, self._patience_s = driver.inbox, driver.patience_s
        self.team = self.learners = team
        self.reducers, self._quorum, self._deadline_s = reducers, quorum, deadline_s
        self._past = past
        self._stand_in = stand_in  # whether learners recompute each other's micro-batches
        self._rotate = rotate  # otherwise each learner stays with the replay shard on its node
        self._mean = mean or stand_in  # then a micro-batch must not count twice
        self._rewound = False  # the learners have lost the steps since the checkpoint
        team.on_rewound = self._note_rewound
        self._voting = voting(self.suspects) if voting else None
        self._current: TrainingStep | None = None
        self._warned = False  # about non-finite values
        self._short_since: float | None = None  # start of the current shortage of learners
        self._idle_since = time.monotonic()

    # ------------------------------------------------------------ polling

    def avoid_interface(self, name: str) -> bool:
        """Return False: gradients travel through Ray's object store."""
        return False

    def drain(self) -> None:
        """Do nothing: no step is queued."""

    def between_steps(self) -> bool:
        """Return whether no training step is in progress."""
        return self._current is None

    def excluded(self) -> list[str]:
        """Return the learners that are excluded from voting."""
        return [*self._voting.evidence.excluded] if self._voting else []

    def settled(self) -> bool:
        """Return whether a call to a learner would now see the weights after `steps` steps."""
        return True

    def idle(self) -> bool:
        """Return whether no step is in progress, prefetched or due."""
        return self._current is None and self.feed.idle()

    def abandon_step(self) -> None:
        """Give up a step that an error interrupted, so that a checkpoint includes its batches."""
        if self._current is not None:
            self.feed.put_back(self._current.prepared)
            self._current = None

    def turn(self) -> None:
        """Start the next step if none is running and its batches and learners are ready."""
        if self._current is not None or not self.team.begin():
            return
        if not (self._voting.ready() if self._voting else self._enough()):
            return
        prepared = self.feed.take()
        if prepared is None:
            return
        if self.first_step_at is not None:
            self.waited_s += time.monotonic() - self._idle_since
        if self._past is not None and prepared.step in self._past.rewound:
            self.team.rewind()
        self._ask_learners(prepared)

    def _enough(self) -> bool:
        """Return whether a step can reach its quorum, or waiting for learners has timed out."""
        if self._stand_in or self._past or len(self.team.in_step()) >= self._quorum:
            self._short_since = None
            return True
        self._short_since = self._short_since or time.monotonic()
        waited_s = time.monotonic() - self._short_since
        return waited_s > self._patience_s / (1 + self._skipped_in_row)

    def watch(self) -> None:
        """Check for dead learners and overdue gradients."""
        step = self._current
        self.reducers.watch()
        if self._voting:
            self._voting.watch()
        if step is None or not (step.waiting or step.owed):
            return
        now, enough = time.monotonic(), len(step.offers) >= self._quorum
        # A micro-batch that can be recomputed is given up only after TRIES attempts.
        at_last = not self._stand_in and now - step.began > self._patience_s
        allowed_s = self._deadline_s if enough else self._patience_s
        for name, call in list(step.waiting.items()):
            member = self.team.members.get(call.node.name)
            gone = member is None or member.node is not call.node
            late = at_last or now - call.made_at > allowed_s
            if gone or late:
                self._inbox.forget(step.waiting.pop(name))
                step.owed.add(name)
            if late and not gone:
                self._leave_late(step, call.node.name)
        if at_last:
            step.owed.clear()
        self._go_on(step)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        return super().state() | {"votes": self._voting.state() if self._voting else None}

    def load_state(self, state: Mapping[str, Any]) -> None:
        super().load_state(state)
        if self._voting and state.get("votes"):
            self._voting.load_state(state["votes"])

    # ------------------------------------------------------------ loss of all learners

    def _note_rewound(self) -> None:
        self._rewound = True
        if self.between_steps():
            self._repeat_lost_steps()

    def _repeat_lost_steps(self) -> None:
        """Return the counters, the ledger and the batches to the checkpoint's step."""
        if self._rewound:
            self._rewound = False
            self.repeat_from(self.team.saved_step)
            self.team.steps = self.steps

    # ------------------------------------------------------------ gradients

    def _ask_learners(self, prepared: PreparedStep) -> None:
        self._short_since = None
        if self._voting and prepared.batches:
            voted = {f"part-{part}": part for part in sorted(prepared.batches)}
            self._current = TrainingStep(prepared=prepared, parts=voted)
            self._voting.begin(prepared, partial(self._chosen, self._current))
            return
        parts = self._deal(prepared.step)
        parts = {name: part for name, part in parts.items() if part in prepared.batches}
        self._current = TrainingStep(prepared=prepared, parts=parts, owed=set(parts))
        self._go_on(self._current)

    def _deal(self, step: int) -> dict[str, int]:
        if self._past is not None:
            return self._past.dealt(step)
        names, parts = self.team.in_step(), self.feed.pacing.parts
        if self._stand_in:  # the micro-batches of learners that do not exist go to the least busy
            names = [f"learner-{i}" for i in range(max(parts, len(self.team.slots)))]
        if not self._rotate and len(names) >= parts:
            return {name: i for i, name in enumerate(sorted(names, key=actor_index)[:parts])}
        places = max(parts, len(names)) if self._mean else parts
        dealt = partition.assign_micro_batches(step, names, places)
        return {name: part for name, part in dealt.items() if part < parts}

    def _go_on(self, step: TrainingStep) -> None:
        """Dispatch due micro-batches to available learners; aggregate once none is pending."""
        for name in [n for n, call in step.offers.items() if call.node in self.team.diverged]:
            del step.offers[name]
            step.owed.add(name)
        there = self.team.in_step()
        for name in sorted(step.owed):
            others = there if self._stand_in else ()
            if name in there and not step.asked[name]:
                self._ask(step, name, by=name)
            elif others and step.asked[name] < TRIES:
                busy = Counter(call.node.name for call in step.waiting.values())
                self._ask(step, name, by=min(others, key=lambda n: (busy[n], n)))
            elif not self._stand_in or step.asked[name] >= TRIES:
                step.owed.remove(name)
        if not (step.waiting or step.owed):
            self._reduce(step)

    def _ask(self, step: TrainingStep, name: str, *, by: str) -> None:
        """Ask learner `by` to compute the micro-batch assigned to learner `name`."""
        batch = step.prepared.batches[step.parts[name]]
        call = self.team.call(by, "gradient", batch, *([] if by == name else [name]), payloads=1)
        step.asked[name] += 1
        step.owed.remove(name)
        step.waiting[name] = self._inbox.expect(
            call, partial(self._offered, step, name, call), partial(self._no_offer, step, name)
        )

    def _chosen(self, step: TrainingStep, chosen: VoteResult) -> None:
        """Aggregate the gradients that won the vote, which are keyed by micro-batch name."""
        step.offers, step.losses = dict(chosen.gradients), dict(chosen.losses)
        step.digests, step.unverified = chosen.digests, chosen.unverified
        step.non_finite = bool(chosen.spoilt)
        if self._past is not None:
            update = self._past.updates[step.number]
            step.offers = {n: call for n, call in step.offers.items() if n in update["heard"]}
            step.digests = {n: d if n in update["heard"] else "" for n, d in step.digests.items()}
            step.unverified = frozenset(update.get("unverified", ()))
        self._reduce(step)

    def _offered(
        self, step: TrainingStep, name: str, call: ActorFuture, receipt: Mapping[str, Any]
    ) -> None:
        step.waiting.pop(name)
        by = call.node.name
        member = self.team.members.get(by)
        if member is not None and member.node is call.node and member.behind is not None:
            # The learner missed an update, so this gradient is stale.
            step.owed.add(name)
            self._go_on(step)
            return
        step.offers[name], step.losses[name] = call, receipt["loss"]["total"]
        self._journal.write(
            "learner/loss",
            step=step.number,
            learner=by,
            part=step.parts[name],
            value=receipt["loss"]["total"],
            terms=dict(receipt["loss"]),
            busy_s=receipt["busy_s"],
            **({} if by == name else {"instead_of": name}),
        )
        if not (step.waiting or step.owed):
            self._go_on(step)

    def _no_offer(self, step: TrainingStep, name: str, error: BillowError) -> None:
        if not isinstance(error, NodeLost):
            raise error  # from the model or its inputs, so a replacement would fail too
        call = step.waiting.pop(name)
        step.owed.add(name)
        if isinstance(error, PayloadLost):  # the micro-batch is lost, so retrying cannot help
            step.asked[name] = TRIES
        else:
            self.team.lose(call.node, error)
        self._go_on(step)

    def _leave_late(self, step: TrainingStep, name: str) -> None:
        """Journal a learner as late and mark it as stale."""
        why = f"over {self._deadline_s:g} s"
        self._journal.write("learner/late", step=step.number, learner=name, why=why)
        self.team.wait_for(name)

    # ------------------------------------------------------------ the update

    def _reduce(self, step: TrainingStep) -> None:
        self.reducers.reduce(
            StepGradients(
                step=step.number,
                payloads={name: call.payloads[0] for name, call in step.offers.items()},
                expected=self._expected(step),
                unverified=sorted(step.unverified),
                decided=partial(self._reduced, step),
            )
        )

    def _expected(self, step: TrainingStep) -> Mapping[str, str] | Sequence[str]:
        if self._voting:
            return step.digests
        return sorted(step.parts) if self._past is None else self._past.expected(step.number)

    def _reduced(self, step: TrainingStep, receipt: Mapping[str, Any], update: Any) -> None:
        if self._voting and step.digests and not self._voting.accepts(receipt):
            return
        self.team.apply(update)
        makers = {name: name if self._voting else c.node.name for name, c in step.offers.items()}
        self._record(step, {**receipt, **self._blame(step, receipt, makers)})
        if self._rewound:  # this step began before the weights were lost
            self.team.rewind()
            self._repeat_lost_steps()

    def _record(self, step: TrainingStep, receipt: Mapping[str, Any]) -> None:
        """Enter a finished step in the journal and the ledger."""
        result = StepResult(
            receipt=receipt, parts=step.parts, losses=step.losses, non_finite=step.non_finite
        )
        self.record(step.prepared, result, saved_step=self.team.saved_step)
        self._current, self._idle_since = None, time.monotonic()

    def _blame(
        self, step: TrainingStep, receipt: Mapping[str, Any], makers: Mapping[str, str]
    ) -> dict[str, Any]:
        """Return the `suspects` and any `non_finite` gradients, given who computed each one.

        Nobody is blamed if the loss is not finite, or most learners are affected: the data or the
        weights are then the cause.
        """
        rejected = [n for n, why in receipt["suspects"].items() if why.startswith(NON_FINITE)]
        step.non_finite |= bool(rejected)
        affected = {makers.get(name, name) for name in rejected}
        widespread = 2 * len(affected) > min(len(makers), len(self.team.members))
        honest = [n for n in rejected if widespread or not math.isfinite(step.losses.get(n, 0.0))]
        if honest and not self._warned:
            self._warned = True
            log.warning(
                "Step %d: the loss or gradient of %d of %d micro-batches is NaN or infinite. Such "
                "micro-batches are left out.",
                *(step.number, len(honest), len(makers)),
            )
        usable = receipt.get("norms", {})  # a suspect among these was flagged for earlier steps
        suspects = {
            name if name in usable else makers.get(name, name): why
            for name, why in receipt["suspects"].items()
            if name not in honest
        }
        return {"suspects": suspects, **({"non_finite": rejected} if rejected else {})}
