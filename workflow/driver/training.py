"""Start the learners and reducers of a run, and assemble its step engine."""

from __future__ import annotations

from functools import partial

from learners.reducers.reducer import Reducer
from learners.reducers.suspicion import Suspicion
from learners.reducers.tolerance import accepts_count, rule_for_remaining
from learners.reducers.voted import rule_tolerating
from workflow.averaging.traits import RuleTraits
from workflow.data.protocols import Rule
from workflow.driver.factory import ActorFactory
from workflow.driver.planning.plan import Plan
from workflow.driver.stages import build_pipeline
from workflow.runtime.dispatcher import DriverContext
from workflow.state.step_log import StepLog
from workflow.training.carried import CarriedState
from workflow.training.engine import StepEngine
from workflow.training.group import RankGroup
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners.data_parallel import DataParallelPlanner
from workflow.training.planners.dealing import Dealer
from workflow.training.planners.handshake import Connector
from workflow.training.planners.protection import FEWEST_FOR_MAJORITY, Protection
from workflow.training.planners.soundness import Soundness
from workflow.training.planners.trust import Trust
from workflow.training.planners.votes import VotePlanner
from workflow.training.protocols import ModelTrainer
from workflow.training.reducer_group import ReducerGroup
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.voting import Compare, VoteCoordinator


def build_trainer(
    driver: DriverContext,
    plan: Plan,
    actors: ActorFactory,
    feed: BatchScheduler,
    past: StepLog | None,
) -> ModelTrainer:
    """Return the training loop of a run. With `past`, it repeats the steps of that log."""
    config = plan.config
    asked = config.reducer
    if config.learners.stages is not None:
        return build_pipeline(driver, plan, feed, inline=actors.inline)
    learners = LearnerGroup(
        driver,
        start=actors.learner,
        names=[f"learner-{i}" for i in range(config.learners_on(driver.executor.gpus()))],
        silent_s=config.learners.timeout_s,
        compare_weights=not asked.votes,
        local=config.cluster.address is None,
        least=_fewest_learners(plan),
    )
    reducers = ReducerGroup(
        driver,
        asked,
        start=actors.reducer if plan.reducer_ranks else None,
        carried=_carried_state(driver, plan, learners),
        division=plan.division,
    )
    group = RankGroup(driver, config, learners, reducers)
    rule = RuleTraits.of(plan.rule)
    aggregation = plan.aggregation
    partial_sums = aggregation.asks_for_sums

    def planner(suspects: dict[str, str]) -> DataParallelPlanner:
        votes = None
        if asked.votes:
            votes = VotePlanner(
                make_coordinator(driver, plan, learners, reducers.compare, suspects),
                tolerating=partial(_tolerating, plan.rule, partial_sums),
                always_ballots=partial_sums or asked.use is not None or not plan.works_in_place,
                past=past,
            )
        trust = Trust(
            driver,
            learners,
            reducers,
            rule=rule,
            evidence=votes.coordinator.evidence if votes else None,
            copies=asked.replicas,
        )
        return DataParallelPlanner(
            driver,
            config,
            learners=learners,
            reducers=reducers,
            group=group,
            connector=Connector(driver, config, aggregation=aggregation, inline=actors.inline),
            dealer=Dealer(
                parts=config.parts,
                slots=config.learners.count,
                quorum=plan.quorum,
                recompute=plan.recomputes,
                rotate=bool(plan.attacks) or not plan.recomputes,
                mean=plan.mean,
                past=past,
            ),
            votes=votes,
            trust=trust,
            soundness=Soundness(
                driver,
                learners,
                tolerated=trust.tolerated,
                rechecks=not plan.attacks,  # an experiment measures what the rule withstands
            ),
            quorum=plan.configured_quorum,
            needed=plan.learners_per_step,
            rule_for=partial(_rule_for, plan),
            protection=_protection(plan),
            sharded=rule.is_divisible,
            inline=actors.inline,
        )

    return StepEngine(driver, config, feed=feed, learners=learners, group=group, planner=planner)


def make_coordinator(
    driver: DriverContext,
    plan: Plan,
    learners: LearnerGroup,
    compare: Compare,
    suspects: dict[str, str],
) -> VoteCoordinator:
    """Return the coordinator of a run's ballots."""
    config = plan.config
    return VoteCoordinator(
        driver,
        learners=learners,
        redundancy=plan.redundancy,
        placement=plan.placement,
        tolerance=config.reducer.tolerance,
        compare=compare,
        max_byzantine=config.reducer.assumed_byzantine(config.learners.count),
        seed=config.seed,
        deadline_s=config.reducer.timeout_s,
        suspects=suspects,
    )


def _fewest_learners(plan: Plan) -> int:
    """Return the number of learners that training needs, if need be without protection."""
    fewest = plan.learners_per_step
    if plan.config.reducer.votes or plan.config.reducer.use is not None:
        return fewest
    while fewest > plan.configured_quorum:
        if not accepts_count(_rule_for(plan, fewest - 1), fewest - 1):
            break
        fewest -= 1
    return fewest


def _rule_for(plan: Plan, learners: int) -> Rule:
    gone = plan.config.learners.count - learners
    return rule_for_remaining(plan.rule, remaining=learners, gone=gone)


def _protection(plan: Plan) -> Protection | None:
    """Return what a step needs of a robust rule. Votes have their own account of faults."""
    rule = RuleTraits.of(plan.rule)
    if plan.config.reducer.votes or not rule.faults_among(plan.gradients):
        return None
    counts = range(FEWEST_FOR_MAJORITY, plan.gradients)
    accepted = (count for count in counts if accepts_count(plan.rule, count))
    return Protection(needed=next(accepted, plan.gradients))


def _carried_state(driver: DriverContext, plan: Plan, learners: LearnerGroup) -> CarriedState:
    config = plan.config
    reducers = config.reducer.count if plan.reducer_ranks else 0
    compressed = plan.compression is not None
    sharded = config.reducer.sends == "weights"
    suspicion = Suspicion(to_update=bool(config.reducer.momentum))
    return CarriedState(
        driver,
        Reducer(rule=plan.rule, quorum=plan.configured_quorum, suspicion=suspicion),
        residuals=(reducers or config.parts) if compressed else 0,
        shards=(reducers or config.learners.count) if sharded else 0,
        momenta=learners if config.reducer.momentum else None,
    )


def _tolerating(rule: Rule, partial_sums: bool, gradients: int, faults: int) -> Rule | None:
    """Return a rule for so many gradients of which `faults` are unverified, or None."""
    if partial_sums and faults:
        return None
    return rule_tolerating(rule, gradients=gradients, max_byzantine=faults)
