"""Whole runs with votes, in virtual time: attacks, deaths, frozen learners, any order of arrival.

With at most (r - 1) / 2 max_byzantine the weights are those of the clean run, bit for bit.
"""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.simulators.byzantine import (
    ByzantineWorker,
    ColludingWorker,
    CrashingWorker,
    ForgingWorker,
    HonestWorker,
)
from benchmarks.simulators.voting import SimulatedRun, StepFaults
from learners.attacks import Constant, NotANumber, SignFlip
from workflow.votes.ballots import PROVEN
from workflow.votes.evidence import Evidence
from workflow.votes.placements import Fixed, Redrawn
from workflow.votes.poll import PollStatus
from workflow.votes.redundancy import Adaptive, Always

FLIP = SignFlip()
FOR_EVER = 10**6
LIARS = {
    "always": ByzantineWorker(attack=FLIP),
    "sometimes": ByzantineWorker(attack=FLIP, share=0.2),
    "when it wins": ColludingWorker(attack=FLIP),
    "not a number": ByzantineWorker(attack=NotANumber(share=0.5)),
    "minus zero": ByzantineWorker(attack=Constant(value=-0.0)),
    "unlike its digest": ForgingWorker(attack=FLIP),
    "two ballots": ForgingWorker(attack=FLIP, openly=True),
    "dies while it sends": CrashingWorker(),
}


def names(count):
    return [f"learner-{i:02}" for i in range(count)]


def run(count, lying=(), conduct=None, *, seed=1, parts=2, copies=3, **more):
    """A run of `count` learners, of whom `lying` do as `conduct` says."""
    return SimulatedRun(
        {name: conduct if i in lying else HonestWorker() for i, name in enumerate(names(count))},
        seed=seed,
        parts=parts,
        evidence=more.pop("evidence", None)
        or Evidence(max_byzantine=max(1, len(lying)), away=FOR_EVER),
        redundancy=more.pop("redundancy", None) or Always(copies_each=copies),
        **more,
    )


@pytest.mark.medium
@settings(max_examples=60)
@given(data=st.data(), copies=st.sampled_from([3, 5]), settle=st.booleans())
def test_few_liars_change_no_bit_whatever_they_do_and_whoever_dies(data, copies, settle):
    most = copies // 2
    count = data.draw(st.integers(copies + most, 9))
    lying = data.draw(st.sets(st.integers(0, count - 1), min_size=1, max_size=most))
    conduct = LIARS[data.draw(st.sampled_from(sorted(LIARS)))]
    honest = [name for i, name in enumerate(names(count)) if i not in lying]
    placement = data.draw(st.sampled_from([Redrawn(), Fixed()]))
    seed = data.draw(st.integers(0, 999))
    clean = run(count, seed=seed, copies=copies)
    voted = run(count, lying, conduct, seed=seed, copies=copies, placement=placement, settle=settle)
    for _ in range(3):
        lost = data.draw(
            st.lists(st.sampled_from(honest), unique=True, max_size=len(honest) - most - 1)
        )
        frozen = data.draw(st.integers(0, len(lost)))
        messages = data.draw(st.integers(0, 3))
        faults = StepFaults(dies_after=dict.fromkeys(lost[frozen:], messages), frozen=lost[:frozen])
        clean.take()
        told = voted.take(faults, order=data.draw(st.integers(0, 99)))
        assert {verdict.standing for verdict in told["verdicts"]} == {PollStatus.VERIFIED}
        assert voted.digest() == clean.digest()
    assert set(voted.evidence.excluded) <= {names(count)[i] for i in lying}


@pytest.mark.medium
@settings(max_examples=30)
@given(data=st.data(), count=st.integers(3, 11), settle=st.booleans())
def test_nobody_honest_is_ever_excluded_while_liars_are_the_minority(data, count, settle):
    """Each liar in its own way, and learners that die or stand still."""
    lying = data.draw(st.sets(st.integers(0, count - 1), max_size=(count - 1) // 2))
    evidence = Evidence(max_byzantine=max(1, (count - 1) // 2), away=3, clean=2)
    voted = run(count, seed=data.draw(st.integers(0, 999)), evidence=evidence, settle=settle)
    for i in lying:
        voted.conduct[names(count)[i]] = LIARS[data.draw(st.sampled_from(sorted(LIARS)))]
    for _ in range(12):
        lost = data.draw(st.lists(st.sampled_from(names(count)), unique=True, max_size=2))
        messages = data.draw(st.integers(0, 3))
        voted.take(StepFaults(dies_after=dict.fromkeys(lost[:1], messages), frozen=lost[1:]))
        assert set(evidence.excluded) <= {names(count)[i] for i in lying}


def test_two_colluders_beat_their_own_group_and_no_other():
    clean, voted = (
        run(9, lying, LIARS["always"], parts=3, placement=Fixed()) for lying in ((), (3, 4))
    )
    right = [verdict.digest for verdict in clean.take()["verdicts"]]
    got = [verdict.digest for verdict in voted.take()["verdicts"]]
    assert [a == b for a, b in zip(right, got, strict=True)] == [True, False, True]


def test_settled_parts_are_right_though_two_colluders_hold_the_majority():
    clean, voted = (
        run(9, lying, LIARS["when it wins"], parts=3, placement=Fixed(), settle=True)
        for lying in ((), (3, 4))
    )
    clean.take()
    told = voted.take()
    assert voted.digest() == clean.digest()
    assert told["lied"] == {("learner-03", 1), ("learner-04", 1)}
    assert set(told["excluded"]) == {"learner-03", "learner-04"}


def test_two_colluders_win_nothing_by_the_death_of_the_third():
    clean, voted = (
        run(9, lying, LIARS["always"], parts=3, placement=Fixed(), settle=True)
        for lying in ((), (3, 4))
    )
    clean.take()
    told = voted.take(StepFaults(dies_after={"learner-05": 0}))
    assert voted.digest() == clean.digest()
    assert set(told["excluded"]) == {"learner-03", "learner-04"}


@pytest.mark.medium
@pytest.mark.parametrize("how", ["always", "sometimes", "when it wins"])
def test_liars_are_named_and_nobody_else(how):
    """Two of 9: within 150 steps, for every seed; `python -m benchmarks.aggregation.votes` has more
    of them."""
    for seed in range(20):
        lying = np.random.default_rng(seed).choice(9, 2, replace=False)
        voted = run(9, lying, LIARS[how], parts=3, seed=seed)
        while len(voted.evidence.excluded) < 2 and voted.step < 150:
            voted.take()
        assert set(voted.evidence.excluded) == {names(9)[i] for i in lying}


def test_in_fixed_groups_colluders_are_never_told_from_the_honest():
    voted = run(9, (3, 4), LIARS["when it wins"], parts=3, placement=Fixed())
    for _ in range(50):
        voted.take()
    assert voted.evidence.excluded == {}


def test_deaths_and_frozen_learners_accuse_nobody():
    """1,000 steps, a learner lost in every second one, after any of its messages."""
    voted, rng = run(4, parts=1), np.random.default_rng(0)
    for _ in range(1000):
        one = names(4)[rng.integers(4)]
        lost = [
            StepFaults(),
            StepFaults(),
            StepFaults(dies_after={one: int(rng.integers(3))}),
            StepFaults(frozen=[one]),
        ]
        told = voted.take(lost[rng.integers(4)])
        assert told["verdicts"][0].standing is PollStatus.VERIFIED
        assert not any(fault in PROVEN for fault in told["verdicts"][0].faults.values())
    assert voted.evidence.pairs == voted.evidence.excluded == {}


def test_a_majority_that_lives_waits_for_nobody():
    """SIGKILL of one of three costs no step and no time; a frozen one neither."""
    for lost in (StepFaults(dies_after={"learner-00": 0}), StepFaults(frozen=["learner-00"])):
        told = run(3, parts=1, deadline_s=1000.0).take(lost)
        assert told["verdicts"][0].standing is PollStatus.VERIFIED
        assert told["took_s"] < 10


def test_past_the_deadline_a_part_goes_on_unverified():
    told = run(3, parts=1).take(StepFaults(frozen=["learner-00", "learner-02"]))
    assert told["verdicts"][0].standing is PollStatus.UNVERIFIED
    assert told["verdicts"][0].source == "learner-01"


def test_one_payload_travels_for_each_part():
    assert run(9, parts=3).take()["sent"] == 3


class Reformed:
    """Lies in the first steps, and never again."""

    def __call__(self, values, task):
        return (LIARS["always"] if task.manifest.step < 5 else HonestWorker())(values, task)


def test_who_is_excluded_comes_back_after_honest_work_that_is_not_used():
    evidence = Evidence(max_byzantine=1, away=10, clean=5)
    voted = run(4, (2,), Reformed(), parts=1, evidence=evidence)
    out = []
    for step in range(40):
        told = voted.take()
        used = {name for group in told["manifest"].groups for name in group}
        if "learner-02" in evidence.excluded:
            out.append(step)
        assert not (set(told["manifest"].shadows) & used)
    assert out == list(range(out[0], out[0] + len(out)))
    assert len(out) >= 10 + 5
    assert evidence.excluded == evidence.pairs == {}


def test_on_probation_a_lie_makes_it_longer():
    evidence = Evidence(max_byzantine=1, away=4, clean=3)
    voted = run(4, (2,), LIARS["always"], parts=1, evidence=evidence)
    for _ in range(60):
        voted.take()
    assert evidence.excluded["learner-02"].times >= 3
    assert set(evidence.excluded) == {"learner-02"}


def test_audits_find_a_liar_at_little_more_than_the_price_of_no_votes():
    evidence = Evidence(max_byzantine=2, away=FOR_EVER)
    voted = run(6, (1,), LIARS["always"], parts=6, evidence=evidence, redundancy=Adaptive(calm=20))
    computed = []
    for _ in range(80):
        told = voted.take()
        computed.append(sum(len(verdict.votes) for verdict in told["verdicts"]) / 6)
    assert set(evidence.excluded) == {"learner-01"}
    assert np.mean(computed[-20:]) < 1.5
