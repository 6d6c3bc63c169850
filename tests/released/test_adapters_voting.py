"""The released classes of voting, used with their old names and with dictionaries as replies."""

from importlib import import_module
from types import SimpleNamespace

from workflow.votes.ballots import Ballot
from workflow.votes.manifest import MicroBatchSpec, assign_step
from workflow.votes.placements import Fixed
from workflow.votes.redundancy import Always
from workflow.votes.rounds import VotingRound

NAMES = ["a", "b", "c"]


def test_a_vote_is_decided_through_the_released_names():
    released = import_module("workflow.voting")
    inputs = {"weights": "w", "environment": "e"}
    parts = [released.part_of({"digest": "d", "rows": [["s", 1, 0]]})]
    assert parts == [MicroBatchSpec(data="d", rows=(("s", 1, 0),))]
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


def test_the_coordinator_takes_dictionaries_from_learners_and_the_reducer():
    inputs = {"weights": "w", "environment": "e"}
    replies = {
        "basis": inputs,
        "vote": {**inputs, "data": "d", "digest": "g", "finite": True, "busy_s": 0.0},
    }
    replies["vote"]["loss"] = {"total": 0.5}
    calls, results = [], []
    team = SimpleNamespace(
        members={name: SimpleNamespace(node=SimpleNamespace(host="")) for name in NAMES},
        aside={},
        in_step=lambda: NAMES,
        call=lambda name, method, *_, **__: SimpleNamespace(node=name, method=method),
    )
    inbox = SimpleNamespace(now=lambda: 0.0, expect=lambda *call, **_: calls.append(call))
    journal = SimpleNamespace(write=lambda *_, **__: None)
    voting = import_module("workflow.voting").Voting(
        SimpleNamespace(dispatcher=inbox, journal=journal, patience_s=1.0),
        team=team,
        redundancy=Always(),
        placement=Fixed(),
        tolerance=None,
        compare=None,
        liars=1,
        seed=0,
        deadline_s=1.0,
        suspects={},
    )
    manifest = SimpleNamespace(digest="d", samples=[])
    step = SimpleNamespace(step=0, batches={0: None}, manifests={0: manifest})
    voting.begin(step, results.append)
    for call, take, _ in calls:  # grows as ballots are requested
        take(replies[call.method])
    assert [result.digests for result in results] == [{"part-0": "g"}]
    assert voting.accepts(receipt={"forged": []})
