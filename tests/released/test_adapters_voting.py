"""The released classes of voting, used with their old names and with dictionaries as replies."""

from importlib import import_module

from workflow.votes.ballots import Ballot
from workflow.votes.manifest import MicroBatchSpec, assign_step
from workflow.votes.placements import Fixed
from workflow.votes.rounds import VotingRound

NAMES = ["a", "b", "c"]


def test_a_vote_is_decided_through_the_released_names():
    released = import_module("workflow.voting")
    inputs = {"weights": "w", "environment": "e"}
    parts = [MicroBatchSpec(data="d")]
    manifest = assign_step(
        0, seed=0, parts=parts, copies=[3], learners=NAMES, placement=Fixed(), **inputs
    )
    polls = VotingRound(manifest, NAMES, liars=1)
    for name, part in polls.tasks():
        polls.hear(Ballot(learner=name, step=0, part=part, data="d", digest="g", **inputs))
    [(source, part)] = polls.fetches()
    polls.delivered(source, part, right=True)
    assert (polls.polls[0].dealt, polls.polls[0].dumb, polls.heard) == (NAMES, set(), {})

    answers = {(source, 0): ("call", {"digest": "g", "loss": {"total": 0.5}})}
    basis = {"a": inputs, "b": inputs, "c": {"environment": "other"}, "late": {}}
    vote = released.Vote(None, None, [4], basis=basis, round=polls, answers=answers, told=True)
    chosen = released.chosen_of(vote)
    assert (chosen.offers, chosen.losses) == ({"part-4": "call"}, {"part-4": 0.5})
    assert chosen.whole()
    assert released.equal_machines(vote, [*basis], least=2) == ("e", ["a", "b", "late"])
