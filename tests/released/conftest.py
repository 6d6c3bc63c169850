"""New runs under the rules of earlier releases, to compare resumed runs with."""

import pytest

from workflow.driver.planning.behaviour import Behaviour
from workflow.driver.planning.plan import plan, with_behaviour


@pytest.fixture
def begin_under_rules(monkeypatch):
    """Return a function that sets the version of the rules for the runs that follow."""

    def begin(rules):
        monkeypatch.setattr(
            "workflow.driver.launch.plan", lambda c: with_behaviour(plan(c), Behaviour(rules))
        )

    return begin
