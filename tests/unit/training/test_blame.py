"""Blame follows only from evidence that no honest learner could have against it."""

import itertools
import random

import pytest

from workflow.training.membership.fault_record import LOSS, PROVEN, FaultRecord
from workflow.training.planners import pairs
from workflow.training.planners.links import Findings


@pytest.mark.parametrize("count", range(10))
def test_every_two_ranks_meet_once(count):
    rounds = [*pairs.round_robin(count)]
    met = sorted(tuple(sorted(pair)) for some in rounds for pair in some)
    assert met == [*itertools.combinations(range(count), 2)]
    assert all(pairs.disjoint(some) == some for some in rounds)


def test_no_disputes_of_the_faulty_convict_an_honest_rank():
    rng, convicted = random.Random(0), 0
    for _ in range(500):
        tolerated = rng.randint(1, 4)
        ranks = range(2 * tolerated + rng.randint(1, 3))
        faulty = rng.sample(ranks, tolerated)
        possible = [pair for pair in itertools.combinations(ranks, 2) if {*pair} & {*faulty}]
        disputes = rng.sample(possible, rng.randint(1, len(possible)))
        guilty = {rank for rank in ranks if pairs.must_be_faulty(disputes, rank, tolerated)}
        assert guilty <= {*faulty}
        convicted += len(guilty)
    assert convicted > 500


@pytest.mark.parametrize(
    ("cut_off", "faulty"), [([5], [5]), ([0, 1, 2], [0, 1, 2]), (range(4), [])]
)
def test_the_ranks_of_a_host_are_at_fault_if_a_majority_cannot_reach_them(cut_off, faulty):
    findings = Findings(8)
    for a, b in itertools.combinations(range(8), 2):
        if (a in cut_off) == (b in cut_off):
            findings.working.append((a, b))
        else:
            findings.broken[a, b] = "no route"
    assert findings.faulty(tolerated=0) == faulty


def test_only_faults_that_stay_with_one_learner_count():
    now, names = [0.0], ["a", "b", "c"]
    record = FaultRecord(lambda: now[0])
    record.add("a", PROVEN)
    assert not record.stands_out("a", names)
    record.add("a", PROVEN)
    assert record.stands_out("a", names)
    record.add("b", LOSS)
    record.add("c", LOSS)
    assert not record.stands_out("a", names)
    now[0] = 4000.0
    record.add("a", PROVEN)
    assert not record.stands_out("a", names)
