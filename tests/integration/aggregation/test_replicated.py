"""Reducers that do the same work and compare it: a lie of one changes no bit of the weights."""

import pytest

from workflow.errors import ConfigError, QuorumError

SHORT = "source.producer.last_step=30"
FLIP = "{use: 'learners.attacks:SignFlip', scale: 10}"


def liars(*which):
    return f"reducer.attacks={{{', '.join(f'{i}: {FLIP}' for i in which)}}}"


@pytest.mark.medium
@pytest.mark.parametrize("votes", [(), ("replay.micro_batches=2", "reducer.redundancy=3")])
def test_one_of_three_lies_and_is_left_out(run_small, reference_run, votes):
    common = ("learners.count=4", SHORT, *votes)
    clean = reference_run(*common)
    lied_to = run_small(*common, "reducer.replicas=3", liars(0), inline=True, name="lied-to")
    assert lied_to.summary["status"] == "ended", lied_to.explain()
    assert lied_to.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(lied_to.summary["suspects"]) == {"reducer-0"}
    assert [e["step"] for e in lied_to.events("reducer/excluded")] == [0]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("more", "left_out"),
    [
        ((), "reducer-3"),
        (("reducer.rule=median",), "reducer-4"),
        (("replay.micro_batches=2", "reducer.redundancy=3"), "reducer-1"),
    ],
)
def test_a_liar_among_sharded_replicas_is_left_out(run_small, reference_run, more, left_out):
    """Three crews of two, each of which shares the work of a whole update."""
    common = ("learners.count=4", SHORT, *more)
    clean = reference_run(*common)
    lied_to = run_small(
        *common,
        "reducer.count=2",
        "reducer.replicas=3",
        liars(int(left_out[-1])),
        inline=True,
        name="lied-to",
    )
    assert lied_to.summary["status"] == "ended", lied_to.explain()
    assert lied_to.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(lied_to.summary["suspects"]) == {left_out}
    assert {e["step"] for e in lied_to.events("reducer/excluded")} == {0}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("settings", "plans"),
    [
        (["reducer.averaging=Ring"], ["ring", "direct"]),
        (["reducer.averaging=Grid", "reducer.redundancy=3"], ["grid", "direct"]),
        (["reducer.use=learners.reducers.reducer:Reducer"], ["direct"]),
    ],
)
def test_an_attacker_is_found_whatever_the_replicas_run(run_small, reference_run, settings, plans):
    common = ("learners.count=4", SHORT)
    replicas = ("reducer.count=2", "reducer.replicas=3", liars(3))
    attacked = run_small(*common, *replicas, *settings, inline=True)
    assert attacked.summary["weights_digest"] == reference_run(*common).summary["weights_digest"]
    assert set(attacked.summary["suspects"]) == {"reducer-3"}
    assert [*dict.fromkeys(e["plan"] for e in attacked.events("reduce/group"))] == plans


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_of_three_crews_one_lies_one_loses_a_reducer_and_no_bit_changes(run_small, reference_run):
    faults = "faults=[{at_step: 5, actor: reducer-4}]"
    crews = ("reducer.count=2", "reducer.replicas=3", liars(1), faults)
    clean = reference_run(SHORT)
    struck = run_small(SHORT, *crews, inline=False, name="struck")
    assert struck.summary["status"] == "ended", struck.explain()
    assert struck.summary["weights_digest"] == clean.summary["weights_digest"]
    assert struck.summary["updates_skipped"] == 0
    assert set(struck.summary["suspects"]) == {"reducer-1"}
    assert [e["node"] for e in struck.events("reducer/lost")] == ["reducer-4"]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_one_lies_one_is_killed_and_no_bit_changes(run_small, reference_run):
    faults = "faults=[{at_step: 5, actor: reducer-2}]"
    clean = reference_run(SHORT)
    struck = run_small(SHORT, "reducer.replicas=3", liars(1), faults, inline=False, name="struck")
    assert struck.summary["status"] == "ended", struck.explain()
    assert struck.summary["weights_digest"] == clean.summary["weights_digest"]
    assert struck.summary["updates_skipped"] == 0
    assert set(struck.summary["suspects"]) == {"reducer-1"}
    assert [e["node"] for e in struck.events("reducer/lost")] == ["reducer-2"]


@pytest.mark.medium
def test_one_that_blames_an_honest_learner_is_left_out_itself(run_small, reference_run):
    common = ("learners.count=4", "replay.micro_batches=2", "reducer.redundancy=3", SHORT)
    clean = reference_run(*common)
    framed = run_small(
        *common,
        "reducer.replicas=3",
        "reducer.use=tests.support.plugins.faulty_reducers:Framer",
        inline=True,
        name="f",
    )
    assert framed.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(framed.summary["suspects"]) == {"reducer-1"}


def test_more_liars_than_it_can_stand_end_the_run_in_words(run_small):
    """Each tells a lie of its own: colluders who are the majority are believed, as in any vote."""
    other = "reducer.attacks.2={use: 'learners.attacks:Constant', value: 1}"
    run = run_small("reducer.replicas=3", liars(1), other, SHORT, inline=True)
    assert run.summary["status"] == "failed"
    assert QuorumError.__name__ in run.summary["reason"]
    assert "fewer than 2 reducers computed the same update" in run.summary["reason"]


@pytest.mark.parametrize(
    ("overrides", "says"),
    [
        (["reducer.replicas=2"], "odd number"),
        (["reducer.replicas=3", "reducer.sends=weights"], "cannot be combined with 'sends'"),
        (["reducer.count=2", liars(0)], "attacks needs reducer.replicas"),
        (["reducer.replicas=3", liars(3)], "attacks names reducer 3"),
    ],
)
def test_what_they_cannot_do_is_refused(run_small, overrides, says):
    with pytest.raises(ConfigError, match=says):
        run_small(*overrides, inline=True)
