"""A learner's state is used only if most learners have its weights."""

import pytest

from tests.support.plugins.faulty_learners import Perjurer
from workflow.errors import NodeLost
from workflow.state.checkpoint import read_checkpoint, read_newest_valid

IMPOSTOR = "learners.use=tests.support.plugins.faulty_learners:Impostor"
VOTES = ("replay.micro_batches=1", "reducer.quorum=1", "reducer.redundancy=3")


@pytest.mark.medium
@pytest.mark.parametrize("votes", [(), VOTES], ids=["plain", "votes"])
def test_a_newcomer_takes_the_weights_of_most(run_small, votes):
    lost = []

    def lose(run):
        if run.training.steps == 3 and not lost:
            lost.append(run.learners.members["learner-2"].node)
            run.learners.lose(lost[0], NodeLost("killed by a test"))

    wanted = ("learners.count=4", "limits.max_steps=12", *votes)
    healed = run_small(*wanted, IMPOSTOR, inline=True, on_turn=lose)
    assert healed.summary["weights_agree"]
    assert healed.summary["restarts"] == 1, healed.explain()
    assert [e["learner"] for e in healed.events("learner/doubted")] == ["learner-0"]


@pytest.mark.medium
def test_what_the_dead_had_said_counts_where_only_a_liar_and_one_other_are_left(run_small):
    lost = []

    def lose(run):
        if run.training.steps == 5 and run.training.between_steps() and not lost:
            Perjurer.lying = True
            lost.append(run.learners.members["learner-2"].node)
            run.learners.lose(lost[0], NodeLost("killed by a test"))

    wanted = ("learners.count=3", "limits.max_steps=12", *VOTES)
    clean = run_small(*wanted, inline=True, name="clean")
    perjurer = "learners.use=tests.support.plugins.faulty_learners:Perjurer"
    healed = run_small(*wanted, perjurer, inline=True, on_turn=lose, name="healed")
    assert healed.summary["weights_digest"] == clean.summary["weights_digest"]
    assert [e["learner"] for e in healed.events("learner/doubted")] == ["learner-0"]
    assert healed.summary["restarts"] == 1, healed.explain()


@pytest.mark.medium
@pytest.mark.parametrize("sends", ["update", "weights"])
def test_a_checkpoint_and_a_first_step_with_shares_have_the_weights_of_most(run_small, sends):
    wanted = ("learners.count=3", "limits.max_steps=12", f"reducer.sends={sends}")
    clean = run_small(*wanted, inline=True, name="clean")
    kept = run_small(*wanted, IMPOSTOR, inline=True, name="kept")
    assert kept.summary["weights_digest"] == clean.summary["weights_digest"]
    facts = read_newest_valid(kept.folder, read_checkpoint)[2]
    assert facts["weights_digest"] == clean.summary["weights_digest"]
    assert [e["learner"] for e in kept.events("learner/doubted")] == ["learner-0"]
