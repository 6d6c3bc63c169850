"""The restart budget counts incidents."""

from types import SimpleNamespace

import pytest

from workflow.errors import NodeLost
from workflow.runtime.dispatcher import RestartBudget


@pytest.fixture
def world():
    world = SimpleNamespace(now=0.0, steps=0, machines=0)
    world.budget = RestartBudget(
        limit=2,
        progress=lambda: world.steps,
        clock=lambda: world.now,
        machines_lost=lambda: world.machines,
    )
    return world


def test_the_loss_of_a_machine_is_one_incident_even_if_training_goes_on_meanwhile(world):
    for machine in range(2):
        world.now += 300
        world.machines += 1
        for actor in range(16):
            world.budget.note(f"learner-{16 * machine + actor}", "its node died")
            world.steps += 1
            world.now += 1
    assert world.budget.count == 32
    world.now += 300
    with pytest.raises(NodeLost, match="max_restarts"):
        world.budget.note("learner-99", "it died")


def test_all_learners_may_die_at_once_but_not_again_and_again(world):
    for _ in range(2):
        for actor in range(400):
            world.budget.note(f"learner-{actor}", "it died")
    with pytest.raises(NodeLost):
        world.budget.note("learner-0", "it died")


def test_deaths_in_different_steps_count_apart(world):
    for actor in range(2):
        world.budget.note(f"learner-{actor}", "it died")
        world.steps += 1
    with pytest.raises(NodeLost):
        world.budget.note("learner-2", "it died")
