"""Votes on digests: the deal, one poll, a round, and what follows from disagreements.

With q attackers and groups of r learners, at most q // ((r + 1) / 2) votes are lost.
"""

from __future__ import annotations

import itertools
from math import comb

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from learners.reducers.voted import distances
from workflow.data.types import Gradient
from workflow.errors import ConfigError, DataError
from workflow.votes.ballots import Ballot, BallotFault
from workflow.votes.evidence import Evidence
from workflow.votes.manifest import MicroBatchSpec, assign_step, audit
from workflow.votes.placements import Fixed, Latin, Redrawn
from workflow.votes.poll import Poll, PollStatus, majority
from workflow.votes.redundancy import Adaptive, Always
from workflow.votes.rounds import VotingRound

RIGHT, WRONG = "right", "wrong"


def names(count):
    return [f"learner-{i:02}" for i in range(count)]


def deal(count=3, *, parts=1, copies=3, step=0, placement=None, **more):
    return assign_step(
        step,
        seed=1,
        weights=more.pop("weights", "w"),
        environment="e",
        parts=[MicroBatchSpec(data=f"d{i}") for i in range(parts)],
        copies=[copies] * parts,
        learners=names(count),
        placement=placement or Redrawn(),
        **more,
    )


def ballot(learner, digest=RIGHT, *, part=0, step=0, **more):
    given = {"weights": "w", "data": f"d{part}", "environment": "e", **more}
    return Ballot(learner=learner, step=step, part=part, digest=digest, **given)


def poll(votes, *, copies=3, **more):
    """A poll of learners a, b, ...; None has not answered, a Fault has no vote."""
    made = Poll(part=0, copies=copies, assigned=[chr(97 + i) for i in range(len(votes))], **more)
    for name, vote in zip(made.assigned, votes, strict=True):
        if isinstance(vote, BallotFault):
            made.drop(name, vote)
        elif vote is not None:
            made.add_ballot(ballot(name, vote), None)
    return made


# ---------------------------------------------------------------- the deal


@given(st.integers(1, 20), st.integers(1, 12), st.integers(1, 7), st.integers(0, 99))
def test_groups_are_full_fair_and_have_nobody_twice(count, parts, copies, step):
    for placement in (Redrawn(), Fixed()):
        groups = deal(count, parts=parts, copies=copies, step=step, placement=placement).groups
        assert [len(set(group)) for group in groups] == [min(copies, count)] * parts
        load = [sum(name in group for group in groups) for name in names(count)]
        assert max(load) - min(load) <= 1


def test_groups_hang_on_the_committed_weights_and_can_be_audited():
    one, other = deal(9, parts=3), deal(9, parts=3, weights="other")
    assert one.groups != other.groups
    told = {**vars(one), "groups": [[*group] for group in one.groups], "among": names(9)}
    assert audit(told, seed=1, placement=Redrawn())
    assert not audit(told | {"groups": told["groups"][::-1]}, seed=1, placement=Redrawn())
    assert not audit(told | {"among": names(8)}, seed=1, placement=Redrawn())
    assert not audit(told, seed=2, placement=Redrawn())


def test_redrawn_groups_let_everybody_meet_and_fixed_ones_do_not():
    def met(placement):
        groups = [
            g for s in range(60) for g in deal(9, parts=3, step=s, placement=placement).groups
        ]
        return {pair for group in groups for pair in itertools.combinations(sorted(group), 2)}

    assert len(met(Redrawn())) == comb(9, 2)
    assert len(met(Fixed())) == 9


def test_latin_squares_lose_as_many_parts_as_was_published():
    """l = 5, r = 3: the worst of all sets of attackers; ByzShield's table, by enumeration."""
    groups = deal(15, parts=25, placement=Latin()).groups
    assert all(len(set(a) & set(b)) <= 3 for a, b in itertools.combinations(groups, 2))
    shared = [
        sum({a, b} <= set(g) for g in groups) for a, b in itertools.combinations(names(15), 2)
    ]
    assert max(shared) == 1
    member = np.array([[name in group for group in groups] for name in names(15)], dtype=np.int8)
    for max_byzantine, worst in {2: 1, 3: 3, 4: 5, 5: 8, 6: 12, 7: 14}.items():
        sets = np.array(list(itertools.combinations(range(15), max_byzantine)))
        lost = (member[sets].sum(axis=1) >= majority(3)).sum(axis=1)
        assert lost.max() == worst


def test_placements_and_deals_refuse_what_cannot_be():
    with pytest.raises(ConfigError, match=r"l is a prime greater than r \(got 12 learners"):
        deal(12, parts=16, placement=Latin())
    with pytest.raises(ConfigError, match=r"needs 5 x 5 micro-batches \(got 3\)"):
        deal(15, parts=3, placement=Latin())
    with pytest.raises(DataError, match="copies must have a positive count"):
        deal(3, copies=0)


# ---------------------------------------------------------------- how many votes are lost


def lost_votes(learners, max_byzantine, r):
    """By number of lost votes, in how many of all sets of attackers: groups multiplied out."""
    ways = {(0, 0): 1}  # (attackers placed, votes lost)
    for _ in range(learners // r):
        following = {}
        for (placed, lost), count in ways.items():
            for here in range(min(r, max_byzantine - placed) + 1):
                key = placed + here, lost + (here >= majority(r))
                following[key] = following.get(key, 0) + count * comb(r, here)
        ways = following
    return {lost: count for (placed, lost), count in ways.items() if placed == max_byzantine}


@pytest.mark.parametrize(
    ("learners", "max_byzantine", "r", "mean", "none", "two", "worst"),
    [
        (45, 5, 3, 0.433, 0.597, 0.031, 2),
        (45, 9, 3, 1.459, 0.111, 0.471, 4),
        (45, 15, 3, 3.811, 0.000, 0.995, 7),
        (45, 5, 5, 0.059, 0.941, 0, 1),
        (45, 9, 5, 0.424, 0.605, 0.029, 3),
        (15, 3, 3, 0.407, 0.593, 0, 1),
        (15, 2, 3, 0.143, 0.857, 0, 1),
        (12, 2, 3, 0.182, 0.818, 0, 1),
        (9, 2, 3, 0.250, 0.750, 0, 1),
        (9, 1, 3, 0, 1, 0, 0),
        (6, 1, 3, 0, 1, 0, 0),
    ],
)
def test_lost_votes_by_counting_all_sets_of_liars(
    learners, max_byzantine, r, mean, none, two, worst
):
    ways, total = lost_votes(learners, max_byzantine, r), comb(learners, max_byzantine)
    assert sum(ways.values()) == total
    assert sum(lost * n for lost, n in ways.items()) / total == pytest.approx(mean, abs=6e-4)
    assert ways[0] / total == pytest.approx(none, abs=6e-4)
    assert sum(n for lost, n in ways.items() if lost > 1) / total == pytest.approx(two, abs=6e-4)
    assert max(lost for lost, n in ways.items() if n) == worst == max_byzantine // majority(r)


@pytest.mark.parametrize(("learners", "max_byzantine", "r"), [(9, 2, 3), (9, 1, 3), (10, 3, 5)])
def test_polls_lose_exactly_the_votes_that_were_counted(learners, max_byzantine, r):
    found = {}
    for lying in itertools.combinations(range(learners), max_byzantine):
        lost = 0
        for first in range(0, learners, r):
            votes = [WRONG if i in lying else RIGHT for i in range(first, first + r)]
            lost += poll(votes, copies=r).winner() == WRONG
        found[lost] = found.get(lost, 0) + 1
    assert found == {lost: n for lost, n in lost_votes(learners, max_byzantine, r).items() if n}


# ---------------------------------------------------------------- one poll


def test_a_majority_is_one_of_r_and_never_of_those_who_are_there():
    assert poll([WRONG, BallotFault.LOST, BallotFault.LOST]).winner() == ""
    assert poll([WRONG], copies=3).winner() == ""
    assert poll([RIGHT, RIGHT, BallotFault.LOST]).winner() == RIGHT
    assert poll([RIGHT, RIGHT], copies=5).winner() == ""


@given(st.permutations([RIGHT, RIGHT, RIGHT, WRONG, "other"]), st.integers(0, 4))
def test_the_order_of_arrival_changes_nothing(votes, late):
    made = poll([None if i == late else vote for i, vote in enumerate(votes)], copies=5)
    made.add_ballot(ballot(made.assigned[late], votes[late]), None)
    assert made.winner() == RIGHT
    made.settle(made.sources()[0])
    assert made.verdict().standing is PollStatus.VERIFIED


def test_without_a_majority_a_part_is_lost_and_no_minority_takes_it():
    torn = poll([RIGHT, WRONG, "other"], closing=True)
    assert torn.wanted() == ""
    assert torn.verdict().standing is PollStatus.LOST
    alone = poll([RIGHT, BallotFault.LOST, BallotFault.LOST], closing=True)
    alone.settle("a")
    assert alone.verdict().standing is PollStatus.UNVERIFIED


def test_as_many_more_are_asked_as_a_majority_takes():
    assert poll([RIGHT, WRONG, None]).short_of() == 0
    assert poll([RIGHT, WRONG, BallotFault.LOST]).short_of() == 1
    assert poll([RIGHT, WRONG, "other"]).short_of() == 2
    assert poll([RIGHT, WRONG], copies=2).short_of() == 1  # an audit that failed
    assert poll([BallotFault.NOT_FINITE] * 3).short_of() == 2


def test_a_contested_part_is_settled_by_more_than_can_lie():
    assert poll([WRONG, WRONG, RIGHT], max_byzantine=2).winner() == ""
    assert poll([WRONG, WRONG, RIGHT], max_byzantine=2).short_of() == 2
    assert poll([WRONG, WRONG, RIGHT, RIGHT, RIGHT], max_byzantine=2).winner() == RIGHT
    assert poll([WRONG, WRONG, None], max_byzantine=2).winner() == ""  # the third may contradict
    assert poll([RIGHT, RIGHT, None], max_byzantine=1).winner() == RIGHT  # one of the two is honest


def test_two_unlike_ballots_are_a_lie_and_the_same_one_twice_is_none():
    made = poll([RIGHT, RIGHT, RIGHT])
    made.add_ballot(ballot("a"), None)
    assert made.faults == {}
    made.add_ballot(ballot("a", WRONG), None)
    made.add_ballot(ballot("a"), None)  # there is no way back
    assert made.faults == {"a": BallotFault.TWO_BALLOTS}
    assert made.winner() == RIGHT


# ---------------------------------------------------------------- a round


@pytest.mark.parametrize(
    ("given", "fault"),
    [
        ({"weights": "old"}, BallotFault.WEIGHTS),
        ({"data": "d9"}, BallotFault.DATA),
        ({"environment": "other"}, BallotFault.ENVIRONMENT),
        ({"finite": False}, BallotFault.NOT_FINITE),
    ],
)
def test_who_had_other_inputs_has_no_vote_and_is_told_why(given, fault):
    polls = VotingRound(deal(3), names(3))
    polls.tasks()
    a, b, c = names(3)
    for one in (ballot(a, WRONG, **given), ballot(b), ballot(c)):
        polls.add_ballot(one)
    ((source, part),) = polls.fetches()
    polls.delivered(source, part, right=True)
    (verdict,) = polls.verdicts()
    assert (verdict.standing, verdict.digest) == (PollStatus.VERIFIED, RIGHT)
    assert verdict.faults == {a: fault}
    evidence = Evidence(max_byzantine=1)
    assert evidence.take(polls.manifest, [verdict]) == {}
    assert evidence.pairs == {}


def test_one_payload_is_sent_for_each_part_and_a_forged_one_is_replaced():
    polls = VotingRound(deal(3), names(3))
    assert len(polls.tasks()) == 3
    for name in names(3):
        polls.add_ballot(ballot(name))
    ((forger, _),) = polls.fetches()
    polls.delivered(forger, 0, right=False)
    assert polls.tasks() == []
    ((source, _),) = polls.fetches()
    assert source != forger
    polls.delivered(source, 0, right=True)
    assert polls.done()
    assert polls.verdicts()[0].faults == {forger: BallotFault.PAYLOAD}


def test_ballots_of_other_steps_parts_and_strangers_change_nothing():
    polls = VotingRound(deal(3), names(3))
    for one in (ballot("learner-00", step=1), ballot("learner-00", part=7), ballot("stranger")):
        polls.add_ballot(one)
    assert polls.polls[0].votes == {}


# ---------------------------------------------------------------- evidence


def judged(evidence, votes, *, step=0):
    made = poll(list(votes.values()))
    made.assigned = list(votes)
    made.votes = dict(votes)
    for source in made.sources()[:1]:
        made.settle(source)
    return evidence.take(deal(3, step=step), [made.verdict()])


def test_lost_votes_accuse_nobody_but_distinct_opponents_do():
    """x and y win every vote; the honest disagree with two, the attackers with more and more."""
    evidence = Evidence(max_byzantine=2)
    for step, honest in enumerate("aaabb"):
        assert judged(evidence, {honest: RIGHT, "x": WRONG, "y": WRONG}, step=step) == {}
    named = judged(evidence, {"c": RIGHT, "x": WRONG, "y": WRONG}, step=9)
    assert set(named) == {"x", "y"}
    last = {"a": 2, "b": 4, "c": 9}  # the step of the last disagreement of each pair
    assert evidence.pairs == {(h, liar): last[h] for h in last for liar in "xy"}


def test_once_a_liar_is_out_fewer_opponents_prove_the_next():
    evidence = Evidence(max_byzantine=2)
    judged(evidence, {"a": RIGHT, "b": RIGHT, "x": WRONG})
    assert evidence.excluded == {}
    judged(evidence, {"a": RIGHT, "c": RIGHT, "x": WRONG})
    assert set(evidence.excluded) == {"x"}
    assert set(judged(evidence, {"a": RIGHT, "b": RIGHT, "y": WRONG})) == {"y"}


def test_a_vote_that_is_judged_late_does_not_count_those_found_out_meanwhile():
    evidence = Evidence(max_byzantine=2)
    judged(evidence, {"a": RIGHT, "b": RIGHT, "c": RIGHT, "x": WRONG}, step=5)
    assert set(evidence.excluded) == {"x"}
    assert judged(evidence, {"x": WRONG, "y": WRONG, "d": RIGHT}, step=4) == {}


def test_old_disagreements_are_forgotten():
    evidence = Evidence(max_byzantine=2, memory=10)
    judged(evidence, {"a": RIGHT, "b": RIGHT, "x": WRONG}, step=0)
    judged(evidence, {"c": RIGHT, "x": WRONG}, step=11)
    assert evidence.excluded == {}
    assert list(evidence.pairs) == [("c", "x")]


def test_quiet_runs_are_audited_and_disagreements_raise_r():
    evidence, choice = Evidence(max_byzantine=3), Adaptive(audits=0.25, calm=50)
    drawn = [r for s in range(400) for r in choice.copies(5, evidence, step=s, key=f"{s}")]
    assert set(drawn) == {1, 2}
    assert np.mean(drawn) == pytest.approx(1.25, abs=4 * np.sqrt(0.25 * 0.75 / 2000))
    judged(evidence, {"a": RIGHT, "x": WRONG}, step=400)
    assert choice.copies(2, evidence, step=401, key="") == [3, 3]
    judged(evidence, {"b": RIGHT, "y": WRONG}, step=410)
    assert choice.copies(2, evidence, step=411, key="") == [5, 5]
    assert set(choice.copies(9, evidence, step=460, key="")) <= {1, 2}


def test_settings_that_make_no_sense_are_refused():
    for make in (
        lambda: Always(copies_each=4),
        lambda: Adaptive(audits=0),
        lambda: Evidence(max_byzantine=0),
    ):
        with pytest.raises(ConfigError, match="must be"):
            make()


def test_what_cannot_be_compared_is_far_from_all():
    one = np.ones(3, np.float32)
    gradients = [
        Gradient(learner="a", step=0, part=0, values=values, sample_keys=(), digest="")
        for values in (one, one * 2, one * np.nan, one[:2])
    ]
    far = np.inf
    assert distances(gradients).tolist() == [
        [0, 0.5, far, far],
        [0.5, 0, far, far],
        [far] * 4,
        [far, far, far, 0],
    ]
