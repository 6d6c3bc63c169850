"""Choose the training loop of inline runs."""

from functools import partial

from workflow.compat.adapters.training.factory import StepwiseFactory, make_aggregator
from workflow.compat.adapters.training.learner_group import UpdatedLearnerGroup
from workflow.compat.adapters.training.loop import TrainingLoop
from workflow.driver.training import make_coordinator
from workflow.training.planners.data_parallel import DataParallelPlanner


def use_long_blocks(monkeypatch):
    """Let inline runs warm up, and take blocks as long as those on Ray."""
    init = DataParallelPlanner.__init__

    def with_long_blocks(self, *arguments, **options):
        init(self, *arguments, **options | {"inline": False})

    monkeypatch.setattr(DataParallelPlanner, "__init__", with_long_blocks)
    monkeypatch.setattr(DataParallelPlanner, "block_s", 1e6)  # whatever the machine's speed
    monkeypatch.setattr(DataParallelPlanner, "can_queue", lambda self: False)  # calls run at once


def use_stepwise_loop(monkeypatch):
    """Run the released `TrainingLoop`, in which reducer actors see whole gradients."""
    monkeypatch.setattr("workflow.driver.run.build_trainer", _build_loop)


def _build_loop(driver, plan, actors, feed, past):
    config = plan.config
    learners = UpdatedLearnerGroup(
        driver,
        start=actors.learner,
        names=[f"learner-{i}" for i in range(config.learners.count)],
        silent_s=config.learners.timeout_s,
        compare_weights=not config.reducer.votes,
    )
    start = StepwiseFactory(driver.executor, plan, actors.make_reader).reducer
    reducers = make_aggregator(plan, driver, start, learners)
    voting = partial(make_coordinator, driver, plan, learners, reducers.compare)
    return TrainingLoop(
        driver,
        feed=feed,
        team=learners,
        reducers=reducers,
        quorum=plan.quorum,
        deadline_s=config.reducer.timeout_s,
        max_skipped=config.reducer.max_skipped,
        stand_in=plan.recomputes,
        past=past,
        rotate=bool(plan.attacks) or not plan.recomputes,
        mean=plan.mean,
        voting=voting if config.reducer.votes else None,
    )
