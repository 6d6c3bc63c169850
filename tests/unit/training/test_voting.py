"""Voting in a run, where it cannot go on."""

from types import SimpleNamespace

import pytest

from workflow.errors import QuorumError
from workflow.training.voting import VoteCoordinator
from workflow.votes.evidence import Exclusion
from workflow.votes.placements import Redrawn
from workflow.votes.redundancy import Always


def test_too_few_learners_that_can_be_trusted_end_the_run_with_the_reason():
    members = dict.fromkeys(["learner-0", "learner-1", "learner-2"])
    learners = SimpleNamespace(members=members, in_step=lambda: sorted(members))
    driver = SimpleNamespace(dispatcher=None, journal=None, patience_s=1.0)
    voting = VoteCoordinator(
        driver,
        learners=learners,
        redundancy=Always(copies_each=3),
        placement=Redrawn(),
        max_byzantine=1,
        seed=0,
        deadline_s=1.0,
        suspects={},
        tolerance=None,
        compare=lambda payloads, take: None,
    )
    assert voting.ready()
    for name in ("learner-0", "learner-2"):
        voting.evidence.excluded[name] = Exclusion(why="lie", until=50)
    with pytest.raises(QuorumError, match=r"learner-0 \(lie\); learner-2 \(lie\)"):
        voting.ready()
