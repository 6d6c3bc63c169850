"""Under seeded delays, kills and freezes, a run takes its steps and ends with the right weights."""

import tempfile
from dataclasses import replace
from itertools import count, islice
from pathlib import Path

import numpy as np
import pytest

from tests.simulation import defects
from tests.simulation.schedules import (
    COLLECTIVE,
    DIVIDED_OPTIONS,
    DIVIDED_SEEDS,
    LATER_OPTIONS,
    LATER_SEEDS,
    QUIET_SEEDS,
    RELAYED_OPTIONS,
    RELAYED_SEEDS,
    Fault,
    check,
    clean_run,
    draw,
    execute,
)
from workflow.driver import summary
from workflow.training.replay.batch_scheduler import BatchScheduler

SCHEDULES, BATCH = 150, 50


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SCHEDULES, BATCH))
def test_schedules(first):
    summaries = [check(seed) for seed in range(first, first + BATCH)]
    assert any(one["restarts"] for one in summaries)
    assert any(one["steps_lost"] for one in summaries)


@pytest.mark.slow
@pytest.mark.parametrize("kind", defects.QUIET)
def test_quiet_faults_under_each_way_to_aggregate(kind):
    ways = {"collective", "mean", "ring", "sharded optimizer", "reducer actors", "median", "votes"}
    for schedule in map(draw, count(QUIET_SEEDS)):
        way = "collective" if COLLECTIVE in schedule.settings else schedule.option
        if schedule.defect.kind == kind and way in ways:
            check(schedule.seed)
            ways.remove(way)
        if not ways:
            break


@pytest.mark.medium
@pytest.mark.parametrize("option", LATER_OPTIONS)
def test_schedules_of_the_later_options(option):
    seeds = (seed for seed in count(LATER_SEEDS) if draw(seed).option == option)
    for seed in islice((seed for seed in seeds if draw(seed).faults), 2):
        check(seed)


@pytest.mark.medium
@pytest.mark.parametrize("option", DIVIDED_OPTIONS)
def test_schedules_of_divided_rules(option):
    for seed in islice((seed for seed in count(DIVIDED_SEEDS) if draw(seed).option == option), 3):
        check(seed)


@pytest.mark.medium
@pytest.mark.parametrize("option", RELAYED_OPTIONS)
def test_schedules_of_robust_rules_on_the_path_of_gpus(option):
    schedules = map(draw, range(RELAYED_SEEDS, RELAYED_SEEDS + 400))
    schedules = [one for one in schedules if one.option == option]
    check(next(one.seed for one in schedules if not (one.faults or one.defect)))
    check(next(one.seed for one in schedules if one.faults))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("seed", "status"),
    [
        (93, "ended"),  # a slow validation for a checkpoint
        (109, "ended"),  # an exception in the last validation
        (237, "ended"),  # a dispute between the only two learners left
        (383, "ended"),  # copying a state from a learner that validates
        (558, "failed"),  # copying a state from a learner that warms up
        (583, "failed"),  # a batch that breaks every GPU in the warm-up
        (806, "failed"),  # an error in a queued block breaks the exchange of the running one
        (1146, "failed"),  # a skipped step is no evidence against learners that raised
        (4954, "failed"),  # an error in all learners that are present is the user's
        (5280, "ended"),  # a vote waits for replacements that warm up slowly
        (6439, "failed"),  # a GPU that a batch has broken cannot roll back
        (9194, "ended"),  # a faulty learner is the first to return after all have died
        (9882, "failed"),  # no block is queued behind a skipped step
        (10275, "ended"),  # the last learner fails between the last checkpoint and validation
        (10728, "ended"),  # an exception while the only other learner is frozen
        (14617, "failed"),  # the learner that should raise the user's error is gone
        (15983, "ended"),  # a learner whose copy of a state fails must not pass its own on
        (16346, "failed"),  # repeated steps before the failed one are no evidence
        (3000082, "failed"),  # nor are those of an atomic block that was rolled back
        (16656, "ended"),  # a vote waits for a learner that validates
        (16684, "ended"),  # the only sound learner waits for the end of a block to join
        (2000056, "ended"),  # a learner that computes NaN is no witness against another
        (2000462, "ended"),  # with ballots, a weight changes in the last update
        (2000734, "ended"),  # one of two learners is wrong in the first step after a checkpoint
        (2001219, "ended"),  # a norm overflows in the first step, where no usual one is known
    ],
)
def test_schedules_that_once_failed(seed, status):
    assert check(seed)["status"] == status


def test_these_schedules_have_every_defect():
    drawn = {one.defect.kind for one in map(draw, range(SCHEDULES)) if one.defect}
    assert drawn == {*defects.HARDWARE, *defects.OF_THE_USER, *defects.EVERYWHERE}


def test_a_frozen_reducer_costs_about_a_second_of_virtual_time(tmp_path):
    schedule = replace(
        draw(0),
        work=("replay.batches_per_sample=1", "replay.micro_batches=1"),
        settings=("reducer.count=2", "reducer.timeout_s=20", "validation.evaluate_every=100"),
        faults=(Fault(step=3, delay_s=0.0, actor="reducer-1", frozen_s=8.0),),
        defect=None,
        step_s=0.05,
    )
    summary, events = execute(schedule, tmp_path)
    assert summary["status"] == "ended"
    assert [e["node"] for e in events if e["event"] == "reducer/late"] == ["reducer-1"]
    assert 1 < np.diff([e["t"] for e in events if e["event"] == "reduce/update"]).max() < 2


@pytest.mark.medium
def test_a_seed_gives_the_same_run_every_time():
    def events(seed):
        with tempfile.TemporaryDirectory() as place:
            _, journal = execute(draw(seed), Path(place))
        ordered = ("learner/", "reduce/", "shard/", "checkpoint/")
        return [(e["event"], e.get("step")) for e in journal if e["event"].startswith(ordered)]

    assert [*map(events, range(5))] == [*map(events, range(5))]


@pytest.mark.medium
def test_it_finds_a_scheduler_that_ignores_steps_still_due(monkeypatch):
    schedules = [draw(seed) for seed in range(BATCH)]
    large = [schedule for schedule in schedules if schedule.batch_bytes > 2**24]
    for schedule in large:
        clean_run(schedule.work)
    monkeypatch.setattr(BatchScheduler, "idle", lambda feed: not feed._prepared)
    monkeypatch.setattr(summary, "_steps_owed", lambda run, balance: run.training.steps)
    with pytest.raises(AssertionError, match=r"seed \d+: steps are missing"):
        [check(schedule.seed) for schedule in large]
