"""Three learners compute each part: one lies, one is killed, and the weights are the clean ones."""

import pytest

from tests.support.plugins.faulty_learners import Conspiring
from workflow.errors import ConfigError, NodeLost
from workflow.training.membership.learner_group import LearnerMember
from workflow.training.voting import assignment

VOTES = ("learners.count=3", "replay.micro_batches=1", "reducer.redundancy=3", "reducer.quorum=1")
SHORT = "source.producer.last_step=40"
FLIP = "{use: 'learners.attacks:SignFlip'}"
FORGED = f"learners.attacks.1={{use: 'learners.attacks:Forged', attack: {FLIP}}}"
LIAR = "learners.attacks.1={use: 'learners.attacks:SignFlip', scale: 100}"


def faults(finished):
    """By learner: the kinds of faults in the journal."""
    return {
        (name, fault) for e in finished.events("vote/fault") for name, fault in e["faults"].items()
    }


@pytest.mark.usefixtures("ray_session")
@pytest.mark.slow
def test_on_ray_a_liar_and_a_kill_change_no_bit_and_the_liar_is_named(run_small, reference_run):
    clean = reference_run("replay.micro_batches=1", SHORT)  # without votes
    kill = "faults=[{at_step: 8, actor: learner-2}]"
    lied = run_small(*VOTES, SHORT, LIAR, kill, inline=False, name="lied")
    assert lied.summary["status"] == "ended", lied.explain()
    assert lied.summary["ledger_closed"], lied.summary["ledger"]["open"]
    assert lied.summary["updates_skipped"] == 0
    assert lied.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(lied.summary["suspects"]) == {"learner-1"}
    outvoted = ("learner-1", "compute fault or lie: same inputs, another gradient")
    assert outvoted in faults(lied) <= {outvoted, ("learner-2", "did not answer")}
    assert lied.summary["restarts"] == 1
    assert [e["learner"] for e in lied.events("vote/excluded")] == ["learner-1"]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_of_nine_learners_two_lie_one_dies_and_one_freezes_and_no_bit_changes(
    run_small, reference_run
):
    nine = ("replay.micro_batches=3", SHORT)
    clean = reference_run(*nine, "learners.count=3")  # without votes
    hostile = run_small(
        *nine,
        "learners.count=9",
        "reducer.redundancy=3",
        "reducer.quorum=1",
        "learners.attacks={3: {use: 'learners.attacks:SignFlip'}, "
        "6: {use: 'learners.attacks:GaussianNoise', scale: 0.1}}",
        "faults=[{at_step: 4, actor: learner-1}, "
        "{at_step: 8, actor: learner-7, signal: STOP, duration_s: 3}]",
        inline=False,
        name="hostile",
    )
    assert hostile.summary["status"] == "ended", hostile.explain()
    assert hostile.summary["updates_skipped"] == 0
    assert hostile.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(hostile.summary["suspects"]) == {"learner-3", "learner-6"}
    assert hostile.summary["restarts"] == 1
    assert hostile.summary["ledger_closed"], hostile.summary["ledger"]["open"]


@pytest.mark.medium
@pytest.mark.parametrize(("copies", "count"), [(1, 1), (3, 1), (1, 2), (3, 2)])
def test_who_sends_another_gradient_than_it_voted_for_is_caught(
    run_small, reference_run, copies, count
):
    """By the reducer, or by those that check each other. Of three parts learner-1 sends one."""
    three = ("learners.count=3", "replay.micro_batches=3", SHORT)
    reducers = f"reducer={{redundancy: 3, replicas: {copies}, count: {count}}}"
    forger = (reducers, FORGED)
    clean = reference_run(*three)  # without votes
    forged = run_small(*three, *forger, inline=True, name="forged")
    assert forged.summary["status"] == "ended", forged.explain()
    assert forged.summary["weights_digest"] == clean.summary["weights_digest"]
    assert forged.summary["updates_skipped"] == 0
    assert set(forged.summary["suspects"]) == {"learner-1"}
    assert faults(forged) == {("learner-1", "lie: the payload is not what its digest says")}
    assert len(forged.events("vote/deal")) == forged.summary["training_steps"] > 10


@pytest.mark.medium
def test_whose_weights_went_wrong_once_is_replaced_and_not_blamed(run_small, reference_run):
    def spoil(run):
        if run.training.steps == 3 and run.training.between_steps() and not spoilt:
            learner = run.learners.members["learner-1"].node.engine
            spoilt.append(learner)
            learner.load_state({name: array + 1 for name, array in learner.state().items()})

    spoilt = []
    three = ("learners.count=3", "replay.micro_batches=3", SHORT)
    clean = reference_run(*three)  # without votes
    once = run_small(*three, "reducer.redundancy=3", inline=True, name="once", on_turn=spoil)
    assert once.summary["weights_digest"] == clean.summary["weights_digest"]
    assert faults(once) == {("learner-1", "weights desynchronised")}
    assert once.summary["suspects"] == {}
    assert once.summary["restarts"] == 1


@pytest.mark.medium
def test_who_says_again_and_again_that_it_has_other_weights_is_left_out(run_small, reference_run):
    clean = reference_run("replay.micro_batches=1", SHORT)  # without votes
    impure = "learners.use=tests.support.plugins.faulty_learners:Impure"
    four = run_small(*VOTES, "learners.count=4", SHORT, impure, inline=True, name="impure")
    assert four.summary["status"] == "ended", four.explain()
    assert four.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(four.summary["suspects"]) == {"learner-1"}
    assert four.summary["restarts"] == 3


@pytest.mark.medium
def test_two_liars_do_not_say_which_weights_are_right_while_others_are_away(
    run_small, reference_run, monkeypatch
):
    def conspire(run):
        if run.training.steps == 3 and run.training.between_steps() and not Conspiring.impure:
            monkeypatch.setattr(Conspiring, "impure", {0, 1})
            for name in ("learner-2", "learner-3"):
                run.learners.lose(run.learners.members[name].node, NodeLost("killed by a test"))

    five = ("learners.count=5", "replay.micro_batches=1", "reducer.redundancy=3", SHORT)
    clean = reference_run(*five)
    use = "learners.use=tests.support.plugins.faulty_learners:Conspiring"
    lied = run_small(*five, use, inline=True, on_turn=conspire, name="lied")
    assert lied.summary["weights_digest"] == clean.summary["weights_digest"], lied.explain()
    assert {name for name, _ in faults(lied)} <= {"learner-0", "learner-1"}


@pytest.mark.slow
@pytest.mark.serial
def test_for_learners_that_find_no_place_nobody_waits_twice(run_small, reference_run, monkeypatch):
    """The cluster has room for two of five: these are the majority of those who are there."""

    def strand(run):
        team = run.learners
        if run.training.steps == 3 and run.training.between_steps() and not waiting:
            monkeypatch.setattr(team, "_spawn", lambda name: waiting.append(name))
            for name in ("learner-0", "learner-2", "learner-3"):
                node = team.members[name].node
                team.lose(node, NodeLost("its machine is gone"))
                team.members[name] = LearnerMember(name=name, node=node)

    waiting = []
    five = (
        "learners.count=5",
        "replay.micro_batches=1",
        "reducer.redundancy=3",
        "limits.max_steps=9",
    )
    clean = reference_run(*five)
    patience = ("reducer.timeout_s=0.5", "learners.timeout_s=0.5")
    few = run_small(*five, *patience, inline=True, on_turn=strand, name="few")
    assert few.summary["weights_digest"] == clean.summary["weights_digest"], few.explain()
    assert few.summary["updates_skipped"] == 0
    at = [event["t"] for event in few.events("vote/deal")]
    assert at[3] - at[2] > 0.9
    assert at[8] - at[4] < 0.9


def test_nobody_is_waited_for_where_no_gradient_is_a_number(run_small):
    blind = ("learners.use=tests.support.plugins.faulty_learners:Blind", "limits.max_steps=6")
    run = run_small(*VOTES, *blind, inline=True)
    assert run.summary["training_steps"] == 6, run.explain()
    assert [e["step"] for e in run.events("reduce/skipped")] == [3]
    assert run.summary["suspects"] == {}
    at = [e["t"] for e in run.events("vote/deal")]
    assert at[4] - at[3] < run.run.config.learners.timeout_s / 2


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_frozen_learner_holds_up_no_step(run_small, reference_run):
    """A real SIGSTOP: the two others are a majority. It is replaced once it was silent too long."""
    short = "source.producer.last_step=30"
    clean = reference_run("replay.micro_batches=1", short)
    stop = "faults=[{at_step: 8, actor: learner-2, signal: STOP}]"
    deadlines = ("reducer.timeout_s=5", "learners.timeout_s=5")
    frozen = run_small(*VOTES, short, stop, *deadlines, inline=False, name="frozen")
    assert frozen.summary["status"] == "ended", frozen.explain()
    assert frozen.summary["updates_skipped"] == 0
    assert frozen.summary["weights_digest"] == clean.summary["weights_digest"]
    assert frozen.summary["suspects"] == {}


def computed(finished):
    """Gradients for each part of a step, on average."""
    deals = finished.events("vote/deal")
    return len(finished.events("learner/loss")) / sum(len(deal["parts"]) for deal in deals)


@pytest.mark.medium
def test_audits_cost_little_and_a_disagreement_raises_r(run_small, reference_run, monkeypatch):
    monkeypatch.setattr(assignment.secrets, "token_hex", lambda *_: "ab" * 32)  # draws the audits
    three = ("learners.count=3", "replay.micro_batches=3", SHORT)
    seldom = "reducer.redundancy={use: 'workflow.votes.redundancy:Adaptive', audits: 0.2}"
    clean = reference_run(*three)  # without votes
    honest = run_small(*three, seldom, inline=True, name="honest")
    assert honest.summary["weights_digest"] == clean.summary["weights_digest"]
    assert 1 < computed(honest) < 1.5
    lied = run_small(*three, seldom, LIAR, inline=True, name="lied")
    assert set(lied.summary["suspects"]) == {"learner-1"}
    copies = [max(deal["copies"]) for deal in lied.events("vote/deal")]
    assert copies[0] < 3 == copies[-1]


@pytest.mark.medium
def test_unlike_machines_vote_within_a_tolerance_or_not_at_all(run_small):
    three = (
        "learners.count=3",
        "replay.micro_batches=1",
        "reducer.quorum=1",
        "reducer.redundancy=3",
    )
    unlike = "learners.use=tests.support.plugins.faulty_learners:Unlike"
    refused = run_small(*three, unlike, inline=True, name="refused")
    assert refused.summary["status"] == "failed"
    assert "the same software, processor and threads" in refused.summary["reason"]
    within = (unlike, "reducer.tolerance=1e-4", "limits.max_steps=5")
    near = run_small(*three, *within, inline=True, name="near")
    told = near.events("vote/near")
    assert len(told) == near.summary["training_steps"] == 5, near.explain()
    assert all(len(e["agreed"]) == 3 and 0 <= e["value"] < 1e-4 < e["slack"] for e in told)
    far = run_small(*three, *within, LIAR, inline=True, name="far")
    assert far.summary["weights_agree"]
    assert {tuple(e["agreed"]) for e in far.events("vote/near")} == {("learner-0", "learner-2")}


def test_within_a_tolerance_a_forger_is_found_and_not_who_voted_like_it(run_small):
    votes = ("replay.micro_batches=1", "reducer={quorum: 1, redundancy: 3, tolerance: 1.0e-4}")
    cheating = "learners.use=tests.support.plugins.faulty_learners:Cheating"
    run = run_small("learners.count=3", *votes, cheating, "limits.max_steps=5", inline=True)
    assert run.summary["training_steps"] == 5, run.explain()
    assert set(run.summary["suspects"]) == {"learner-1"}


@pytest.mark.medium
def test_a_part_that_too_few_made_goes_through_a_rule_that_bears_a_lie(run_small):
    few = run_small(
        "learners.count=3",
        "replay.micro_batches=3",
        "reducer.redundancy=3",
        "limits.max_steps=2",
        "reducer.timeout_s=0.5",
        "learners.timeout_s=0.5",
        "learners.use=tests.support.plugins.faulty_learners:Absent",
        inline=True,
    )
    updates = few.events("reduce/update")
    assert [update["unverified"] for update in updates] == [["part-0"]] * 2, few.explain()
    assert [update["used"] for update in updates] == [["part-0", "part-1", "part-2"]] * 2
    assert {update["guarantee"]["rule"] for update in updates} == {"TrimmedMean(trim=1)"}
    assert {update["guarantee"]["liars"] for update in updates} == {1}


@pytest.mark.parametrize(
    ("placement", "learners", "parts"), [("Redrawn", 6, 2), ("Fixed", 6, 2), ("Latin", 15, 25)]
)
@pytest.mark.slow
def test_who_computes_the_same_part_is_a_choice(
    run_small, reference_run, placement, learners, parts
):
    votes = (
        f"learners.count={learners}",
        f"replay.micro_batches={parts}",
        "reducer.redundancy=3",
        f"reducer.placement={placement}",
        "reducer.quorum=1",
        "limits.max_steps=3",
        "source.producer.last_step=600",
    )
    clean = reference_run(*votes)
    liar = "learners.attacks={1: {use: 'learners.attacks:SignFlip'}}"
    voted = run_small(*votes, liar, inline=True, name="voted")
    assert voted.summary["weights_digest"] == clean.summary["weights_digest"]
    assert voted.summary["training_steps"] == 3, voted.explain()
    assert set(voted.summary["suspects"]) == {"learner-1"}
    dealt = [event["groups"] for event in clean.events("vote/deal")]
    assert (dealt[0] == dealt[1]) == (placement != "Redrawn")


def test_squares_that_do_not_go_with_the_learners_are_refused(run_small):
    with pytest.raises(ConfigError, match="Latin needs r x l learners"):
        run_small(
            "learners.count=9", "reducer.redundancy=3", "reducer.placement=Latin", inline=True
        )


def noisy(share):
    model = f"{{use: 'tests.support.plugins.faulty_learners:NoisyKernels', share: {share}}}"
    return (
        f"learners.model={model}",
        "limits.max_steps=12",
        "replay.micro_batches=1",
        "reducer.redundancy=3",
    )


def test_exact_votes_are_refused_at_once_if_gradients_do_not_repeat(run_small):
    summary = run_small(*noisy(1), "learners.count=3", inline=True).summary
    assert (summary["status"], summary["training_steps"]) == ("failed", 0)
    assert "the same batch gave gradients that differ" in summary["reason"]
    assert "Set reducer.tolerance" in summary["reason"]


@pytest.mark.medium
@pytest.mark.parametrize(("share", "attack"), [(1, ()), (0.3, ()), (1, (LIAR,)), (0.3, (LIAR,))])
def test_differences_within_the_tolerance_exclude_no_honest_learner(run_small, share, attack):
    settings = (*noisy(share), *attack, "learners.count=4", "reducer.tolerance=1e-4")
    run = run_small(*settings, inline=True)
    assert (run.summary["training_steps"], run.summary["updates_skipped"]) == (12, 0), run.explain()
    assert set(run.summary["suspects"]) == ({"learner-1"} if attack else set())
    assert {name for name, _ in faults(run)} <= set(run.summary["suspects"])
