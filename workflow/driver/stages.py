"""Build the actors and the training loop of a run with pipeline stages."""

from __future__ import annotations

from typing import Any

from workflow.data.types import Batch
from workflow.driver.planning.adapters import learner_options
from workflow.driver.planning.plan import Plan
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, actor_index
from workflow.training.engine import StepEngine
from workflow.training.group import RankGroup
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners.pipeline import PipelinePlanner
from workflow.training.replay.batch_scheduler import BatchScheduler
from workflow.training.stage_group import EVALUATOR, EvaluatorGroup, StageStates


def build_pipeline(
    driver: DriverContext, plan: Plan, feed: BatchScheduler, *, inline: bool
) -> StepEngine:
    """Start the stages and the evaluator, and return their training loop."""
    from learners.stages.learner import StageLearner

    config = plan.config
    stages = config.learners.stages
    assert stages is not None

    def start(name: str) -> tuple[ActorHandle, ActorFuture]:
        if name == EVALUATOR:
            return driver.executor.start(name, EVALUATOR, *_evaluator(plan))
        own = {"index": actor_index(name) % stages.count, **learner_options(config, StageLearner)}
        return driver.executor.start(name, "learner", StageLearner, _arguments(plan) | own)

    names = [f"learner-{i}" for i in range(config.nodes["learner"])]
    learners = LearnerGroup(driver, start=start, names=names, silent_s=config.learners.timeout_s)
    states = StageStates(driver, learners, stages.count)
    evaluator = EvaluatorGroup(driver, states, start=start, silent_s=config.learners.timeout_s)
    group = RankGroup(driver, config, learners)
    planner = PipelinePlanner(
        driver,
        config,
        feed=feed,
        states=states,
        evaluator=evaluator,
        group=group,
        quorum=plan.quorum,
        inline=inline,
    )
    engine = StepEngine(
        driver, config, feed=feed, learners=evaluator, group=group, planner=lambda _: planner
    )
    learners.suspects = engine.suspects
    return engine


def describe_split(plan: Plan, batch: Batch) -> str:
    """Split the model in this process and describe the result; ConfigError if it cannot be."""
    kind, arguments = _evaluator(plan)
    split = kind(**arguments).split(plan.config.learners.stages, batch)
    sizes = " + ".join(f"{size:,}" for size in split.parameters)
    return f"Split at {', '.join(split.layers)} into {sizes} parameters."


def _arguments(plan: Plan) -> dict[str, Any]:
    return {
        "model": plan.model,
        "optimizer": plan.optimizer,
        "seed": plan.config.seed,
        "threads": plan.config.learners.thread_count,
    }


def _evaluator(plan: Plan) -> tuple[Any, dict[str, Any]]:
    from learners.stages.evaluator import Evaluator

    return Evaluator, _arguments(plan) | {"name": EVALUATOR, "device": "cpu"}
