"""`TrainingLoop`: the step engine, with a planner that takes each step through an `Aggregator`."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from learners.reducers.rules import Mean
from workflow.compat.adapters.training.aggregation.base import Aggregator, StepGradients, wait_for
from workflow.compat.adapters.training.learner_group import UpdatedLearnerGroup
from workflow.config.loader import Config
from workflow.config.schema import LearnersConfig, ReducerConfig
from workflow.errors import NodeLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, actor_index
from workflow.state.step_log import StepLog
from workflow.training.engine import StepEngine
from workflow.training.group import RankGroup, Replies
from workflow.training.planners.dealing import Dealer
from workflow.training.planners.votes import VotePlanner
from workflow.training.protocols import Review, StepResult
from workflow.training.replay.batch_scheduler import BatchScheduler, PreparedStep
from workflow.training.voting import VoteCoordinator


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


class TrainingLoop(StepEngine):
    """Runs training steps one at a time, on learners and reducers that the driver calls."""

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
        dealer = Dealer(
            parts=feed.pacing.parts,
            slots=len(team.slots),
            quorum=quorum,
            recompute=stand_in,
            rotate=rotate,
            mean=mean or stand_in,
            past=past,
        )

        def planner(suspects: dict[str, str]) -> AggregatorPlanner:
            coordinator = voting(suspects) if voting else None
            self._aggregation = AggregatorPlanner(driver, team, reducers, dealer, coordinator)
            return self._aggregation

        # The engine reads only the defaults of the other sections.
        unset: Any = None
        config = Config.model_construct(
            source=unset,
            transforms=unset,
            learners=LearnersConfig.model_construct(model=unset, optimizer=unset),
            reducer=ReducerConfig(timeout_s=deadline_s, max_skipped=max_skipped),
        )
        group = RankGroup(driver, config, team)
        super().__init__(driver, config, feed=feed, learners=team, group=group, planner=planner)
        self.team = team

    def turn(self) -> None:
        """Start the next step. It ends in `watch`, so that the caller sees each step's end."""
        if self._aggregation.step is None:
            super().turn()

    def watch(self) -> None:
        super().watch()
        if self._aggregation.step is not None:
            super().turn()


class AggregatorPlanner:
    """A `Planner` that plans no blocks, but returns each step when it has been taken."""

    max_steps = 1
    block_s = 0.0

    def __init__(
        self,
        driver: DriverContext,
        learners: UpdatedLearnerGroup,
        reducers: Aggregator,
        dealer: Dealer,
        coordinator: VoteCoordinator | None,
    ) -> None:
        self.reducers = reducers
        self._driver = driver
        self._learners = learners
        self._dealer = dealer
        self._coordinator = coordinator
        self._votes: VotePlanner | None = None
        if coordinator is not None:
            # With any rule, the unverified gradients are kept. The reducers then decide on them.
            self._votes = VotePlanner(
                coordinator, tolerating=lambda *_: Mean(), always_ballots=True, past=dealer.past
            )
        self.step: TrainingStep | None = None  # with the aggregator
        self._decision: tuple[Mapping[str, Any], Any] | None = None  # its metadata and update

    def plan(self, steps: Sequence[PreparedStep], step_s: float) -> StepResult | None:
        prepared = steps[0]
        past = self._dealer.past
        if past is not None and prepared.step in past.rewound:
            past.rewound.remove(prepared.step)
            self._learners.rewind()
        if self.step is None:
            voting = self._votes is not None and prepared.batches
            self.step = self._vote(prepared) if voting else self._compute(prepared)
            if self.step is not None:
                self._reduce(self.step)
            return None
        if self._decision is None:
            return None
        step = self.step
        metadata, update = self._decision
        self.step = self._decision = None
        if self._votes is not None and self._votes.result is not None:
            self._votes.close(metadata["forged"])
            if metadata["forged"]:
                return None
        self._learners.apply(update)
        self._learners.steps -= 1  # the engine counts this step too
        return StepResult(
            event=metadata, parts=step.parts, losses=step.losses, non_finite=step.non_finite
        )

    def _compute(self, prepared: PreparedStep) -> TrainingStep | None:
        """Return a step with its gradients, or None to try again once learners are replaced."""
        names = sorted(self._learners.in_step(), key=actor_index)
        needed = 1 if self._dealer.recompute else self._dealer.quorum
        if not names or (len(names) < needed and self._learners.expects_learner()):
            return None
        inputs, _ = self._dealer.deal(names, prepared)
        step = TrainingStep(prepared=prepared, parts={c.name: c.part for c in inputs})
        for name, part, (rank,), _, _ in inputs:
            credited = [] if names[rank] == name else [name]
            batch = prepared.batches[part]
            call = self._learners.call(names[rank], "gradient", batch, *credited, payloads=1)
            step.offers[name] = call
        results = {}
        for name, call in step.offers.items():
            try:
                results[name] = wait_for(self._driver, call, self._learners.lose)
            except NodeLost:
                self._dealer.note_death(prepared.step, call.node.name, [step.parts[name]])
                return None
        for name, result in results.items():
            step.losses[name] = result["loss"]["total"]
            learner = step.offers[name].node.name
            self._driver.journal.write(
                "learner/loss",
                step=prepared.step,
                learner=learner,
                part=step.parts[name],
                value=step.losses[name],
                terms=dict(result["loss"]),
                busy_s=result["busy_s"],
                **({} if learner == name else {"instead_of": name}),
            )
        return step

    def _vote(self, prepared: PreparedStep) -> TrainingStep | None:
        """Return a step with the gradients that won, or None while ballots are collected."""
        assert self._votes is not None
        result = self._votes.collect(prepared)
        if result is None:
            return None
        return TrainingStep(
            prepared=prepared,
            parts={name: actor_index(name) for name in result.digests},
            offers=dict(result.gradients),
            losses=dict(result.losses),
            digests={n: d if n in result.gradients else "" for n, d in result.digests.items()},
            unverified=result.unverified,
            non_finite=bool(result.spoilt),
        )

    def _reduce(self, step: TrainingStep) -> None:
        self.reducers.reduce(
            StepGradients(
                step=step.number,
                payloads={name: call.payloads[0] for name, call in step.offers.items()},
                expected=step.digests or sorted(step.parts),
                unverified=sorted(step.unverified),
                decided=partial(self._decided, step),
            )
        )

    def _decided(self, step: TrainingStep, metadata: Mapping[str, Any], update: Any) -> None:
        if step is self.step:
            self._decision = {"t": time.time(), **metadata}, update

    def busy(self) -> bool:
        return self.step is not None or (self._votes is not None and self._votes.busy())

    def cancel(self) -> None:
        self.step = self._decision = None
        if self._votes is not None:
            self._votes.cancel()

    drop_lost = cancel

    def watch(self) -> None:
        self.reducers.watch()
        if self._coordinator is not None:
            self._coordinator.watch()

    def excluded(self) -> list[str]:
        return [*self._coordinator.evidence.excluded] if self._coordinator else []

    def state(self) -> dict[str, Any]:
        return {"votes": self._coordinator.state() if self._coordinator else None}

    def load_state(self, state: Mapping[str, Any]) -> None:
        if self._coordinator is not None and state.get("votes"):
            self._coordinator.load_state(state["votes"])

    # There are no blocks to review or to queue.

    def review(self, replies: Replies) -> Review:
        return Review()

    def can_queue(self) -> bool:
        return False

    def plan_queued(self, steps: Sequence[PreparedStep], step_s: float) -> None:
        return None

    def spared_batches(self) -> int:
        return 0

    def note_failure(self, why: str) -> None:
        return None
