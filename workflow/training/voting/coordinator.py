"""Collect the ballots of a training step, and handle late, failed and dishonest learners."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Set
from functools import partial
from typing import Any

from workflow.errors import PayloadLost, QuorumError
from workflow.runtime.dispatcher import UNLIMITED, DriverContext
from workflow.runtime.executor import ActorHandle
from workflow.training.membership.error_reproducer import was_raised
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.replay.batch_scheduler import PreparedStep
from workflow.training.stragglers import REMEMBERED, straggler_timeout
from workflow.training.voting.approximate import ApproximateVoting, Compare
from workflow.training.voting.assignment import GroupAssigner, majority_environment
from workflow.training.voting.faults import FaultRecorder
from workflow.training.voting.step_vote import (
    Reply,
    StepVote,
    VoteResult,
    micro_batch_name,
    vote_result,
)
from workflow.votes.ballots import BallotFault, BallotReport, Basis
from workflow.votes.evidence import Evidence
from workflow.votes.placements import Placement
from workflow.votes.poll import majority
from workflow.votes.redundancy import Redundancy
from workflow.votes.rounds import Task, VotingRound

MIN_TIMED_BALLOTS = 10  # needed to estimate a timeout
LEAST_S = 2.0  # minimum ballot timeout


class VoteCoordinator:
    """Assigns each micro-batch to r learners, counts their ballots and records evidence.

    Call `begin` for a step, `watch` regularly until its result has been delivered, and `confirm`
    once the winning gradients have been checked against their digests.

    Args:
        driver: The dispatcher, the journal and the patience with actors.
        learners: The run's learners.
        redundancy: Chooses r.
        placement: Forms the groups.
        tolerance: The relative distance at which gradients agree, or None to require equal bits.
        compare: Requests the distances between gradients; used only with a tolerance.
        max_byzantine: The maximum number of Byzantine learners.
        seed: The run's seed.
        deadline_s: The longest timeout of a ballot.
        suspects: Receives the reason for each excluded learner.
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        learners: LearnerGroup,
        redundancy: Redundancy,
        placement: Placement,
        tolerance: float | None,
        compare: Compare,
        max_byzantine: int,
        seed: int,
        deadline_s: float,
        suspects: dict[str, str],
    ) -> None:
        self._dispatcher = driver.dispatcher
        self._journal = driver.journal
        self._patience_s = driver.patience_s
        self._deadline_s = deadline_s
        self._learners = learners
        self._redundancy = redundancy

        self.evidence = Evidence(max_byzantine=max_byzantine)
        self._assigner = GroupAssigner(
            learners, self.evidence, redundancy=redundancy, placement=placement, seed=seed
        )
        self._faults = FaultRecorder(
            driver, learners, self.evidence, tolerance=tolerance or 0.0, suspects=suspects
        )
        self._approximate: ApproximateVoting | None = None
        if tolerance is not None:
            self._approximate = ApproximateVoting(driver, tolerance=tolerance, compare=compare)

        self._vote: StepVote | None = None
        self._postponed: StepVote | None = None  # until the cause of an error is known
        self._durations_s: deque[float] = deque(maxlen=REMEMBERED)  # of recent ballots
        self._pending: Counter[str] = Counter()  # ballots by learner, including earlier steps
        self._alone: Set[str] = set()  # learners present when waiting for others timed out

    def least(self) -> int:
        """Return the number of learners that a majority needs."""
        excluded = self.evidence.excluded.keys() & self._learners.members
        return self._redundancy.least() + len(excluded)

    def ready(self) -> bool:
        """Return whether a majority is possible now; raise QuorumError if it never will be."""
        needed = self._redundancy.least()
        if len(self._trusted()) < needed:
            excluded = sorted(self.evidence.excluded.items())
            reasons = "; ".join(f"{name} ({exclusion.why})" for name, exclusion in excluded)
            raise QuorumError(
                f"reducer.redundancy: voting needs at least {needed} trusted learners. "
                f"Of {len(self._learners.members)} learners, these are excluded: {reasons}. "
                "Start more learners."
            )
        return len(self._available()) >= needed

    def assign_ahead(self, prepared: PreparedStep, weights: str) -> Mapping[str, Any] | None:
        """Draw the groups of a step in a block that starts from the given weights.

        Returns:
            The fields of its `vote/deal` event, or None if a unanimous vote would not settle the
            step: a group is incomplete, or a learner on probation has to be checked.
        """
        if not prepared.batches or self.evidence.probation(prepared.step):
            return None
        manifest, fields = self._assigner.assign(
            prepared,
            sorted(prepared.batches),
            weights=weights,
            environment="",
            voters=self._available(),
            probation=[],
        )
        if tuple(len(group) for group in manifest.groups) != manifest.copies:
            return None
        return {**fields, "unlike": []}

    def begin(self, prepared: PreparedStep, decided: Callable[[VoteResult], None]) -> None:
        """Start computing and voting on a step's gradients; call `decided` with the result."""
        parts = sorted(prepared.batches)
        self._request_bases(StepVote(prepared, decided, parts, began=self._dispatcher.now()))

    def watch(self) -> None:
        """Time out late ballots, and retry a step that lacked learners once more have joined."""
        vote = self._vote
        if vote is None:
            return
        if vote is self._postponed:
            if not self._learners.reproducer.busy() and self.ready():
                now = self._dispatcher.now()
                self._request_bases(StepVote(vote.prepared, vote.decided, vote.parts, began=now))
        elif vote.short_with is not None:
            self._wait_for_learners(vote, vote.short_with)
        elif vote.round is not None and not vote.concluded:
            self._time_out_ballots(vote)

    def confirm(self, forged: Collection[str] = ()) -> bool:
        """End the current vote, or reopen it if winners sent other gradients than they voted for.

        Args:
            forged: The names of the micro-batches whose gradient did not match its digest.

        Returns:
            Whether the vote has ended. If not, its callback is called again with a new result.
        """
        vote = self._vote
        assert vote is not None
        if not forged:
            self._end(vote)
            return True
        for position, part in enumerate(vote.parts):
            if micro_batch_name(part) in forged:
                _reject_winner(vote, position)
        vote.concluded = False
        vote.since = self._dispatcher.now()
        self._advance(vote)
        return False

    def cancel(self) -> None:
        """Give up the current step's vote."""
        vote = self._vote
        if vote is None:
            return
        self._vote = None
        vote.over = True
        if not vote.open:  # otherwise the ballots that are under way still need their polls
            vote.round = None

    def state(self) -> dict[str, Any]:
        """Return the evidence against learners as JSON-compatible values."""
        return self.evidence.state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the evidence."""
        self.evidence.load_state(state)

    def _trusted(self) -> set[str]:
        """Return the learners that are not excluded, even if they are restarting."""
        return self._learners.members.keys() - self.evidence.excluded

    def _available(self) -> list[str]:
        """Return the trusted learners that can compute now."""
        return [name for name in self._learners.in_step() if name not in self.evidence.excluded]

    # ------------------------------------------------------------ 1. agree on the weights

    def _request_bases(self, vote: StepVote) -> None:
        """Make this the current vote, and ask each learner for its weights and environment."""
        self._vote = vote
        vote.basis = dict.fromkeys(self._available())
        for name in vote.basis:
            call = self._learners.call(name, "basis")
            on_basis = partial(self._on_basis, vote, name)
            on_failure = partial(self._on_learner_failed, vote, name, call.node)
            self._dispatcher.expect(
                call, on_basis, on_failure, within_s=self._patience_s, raised=on_failure
            )

    def _on_basis(self, vote: StepVote, name: str, basis: Basis) -> None:
        vote.basis[name] = Basis.of(basis)
        if self._approximate is None:
            self._check_environments(vote)
        self._agree_on_weights(vote)

    def _check_environments(self, vote: StepVote) -> None:
        """Raise QuorumError if all learners have replied and too few share an environment."""
        environments = {name: basis.environment for name, basis in vote.known_bases().items()}
        needed = self._redundancy.least()
        largest_group = max(Counter(environments.values()).values())
        if environments.keys() >= self._trusted() and largest_group < needed:
            raise QuorumError(
                f"reducer.redundancy: voting needs at least {needed} learners with the same "
                f"software, processor and threads (found {environments}). Use identical "
                "environments, or set reducer.tolerance, for example to 1e-4."
            )

    def _agree_on_weights(self, vote: StepVote) -> None:
        """Assign the micro-batches as soon as enough learners report the same weights."""
        if vote.round is not None or vote.over:
            return
        digests = {name: basis.weights for name, basis in vote.known_bases().items()}
        expected = len(self._trusted() - self._learners.aside.keys())
        # Byzantine learners could be the majority of those present, so more must agree than can
        # be Byzantine, unless waiting for the others has already timed out.
        if vote.basis.keys() <= self._alone:
            max_byzantine = 0
        else:
            max_byzantine = min(self.evidence.left(), (expected - 1) // 2)
        if digests:
            digest, count = Counter(digests.values()).most_common(1)[0]
            if count >= majority(len(vote.basis)) and count > max_byzantine:
                self._assign(vote, digest)
                return
        if len(digests) < len(vote.basis):
            return  # more replies are on their way
        if len(vote.basis) >= expected:
            raise QuorumError(
                "No majority of learners has the same weights before step "
                f"{vote.prepared.step} (digests: {digests}). Resume from the newest checkpoint."
            )
        vote.short_with = set(vote.basis)  # rejoining learners may complete a majority

    # ------------------------------------------------------------ 2. assign the micro-batches

    def _assign(self, vote: StepVote, weights: str) -> None:
        available = self._available()
        needed = self._redundancy.least()
        environment, voters = majority_environment(vote, available, least=needed)
        idle = [name for name in voters if not self._pending[name]]
        present = self._learners.in_step()
        probation = [
            name
            for name in self.evidence.probation(vote.prepared.step)
            if name in present and not self._pending[name]
        ]
        manifest, fields = self._assigner.assign(
            vote.prepared,
            vote.parts,
            weights=weights,
            environment=environment,
            voters=idle if len(idle) >= needed else voters,
            probation=probation,
        )
        self._journal.write("vote/deal", **fields, unlike=sorted(set(available) - set(voters)))
        vote.round = VotingRound(manifest, voters, max_byzantine=self.evidence.left())
        vote.since = self._dispatcher.now()
        self._advance(vote)

    # ------------------------------------------------------------ 3. collect the ballots

    def _advance(self, vote: StepVote) -> None:
        """Request the ballots that the round needs, and conclude once all polls have finished."""
        assert vote.round is not None
        while tasks := vote.round.tasks():
            present = self._learners.in_step()
            for name, position in tasks:
                if name in present:
                    self._request_ballot(vote, (name, position))
                else:
                    vote.round.lose(name)  # which may create further tasks
        for name, position in vote.round.fetches():  # stored objects need no explicit transfer
            vote.round.delivered(name, position, right=True)
        if vote.concluded or not vote.round.done():
            return
        vote.concluded = True
        if self._approximate is None:
            self._deliver(vote)
        else:
            self._approximate.find_majorities(vote, then=partial(self._deliver, vote))

    def _request_ballot(self, vote: StepVote, task: Task) -> None:
        assert vote.round is not None
        name, position = task
        vote.since = self._dispatcher.now()  # each new request gets the full timeout
        batch = vote.prepared.batches[vote.parts[position]]
        call = self._learners.call(name, "vote", batch, payloads=1)
        vote.open[task] = call
        vote.asked_at[task] = self._dispatcher.now()
        self._pending[name] += 1
        # `watch` times out the voters, but no poll waits for a learner on probation.
        on_probation = name in vote.round.manifest.shadows
        on_failure = partial(self._on_ballot_failed, vote, task)
        self._dispatcher.expect(
            call,
            partial(self._on_ballot, vote, task),
            on_failure,
            within_s=self._patience_s if on_probation else UNLIMITED,
            raised=on_failure,
        )

    def _on_ballot(self, vote: StepVote, task: Task, report: BallotReport) -> None:
        assert vote.round is not None
        report = BallotReport.of(report)
        name, position = task
        step = vote.prepared.step
        self._pending[name] -= 1
        self._durations_s.append(self._dispatcher.now() - vote.asked_at[task])
        vote.replies[task] = Reply(vote.open.pop(task), report)
        self._journal.write(
            "learner/loss",
            step=step,
            learner=name,
            part=vote.parts[position],
            value=report.loss["total"],
            terms=dict(report.loss),
            busy_s=report.busy_s,
        )
        vote.round.add_ballot(report.ballot(learner=name, step=step, part=position))
        self._continue(vote)

    def _continue(self, vote: StepVote) -> None:
        """Go on after a ballot has arrived or failed, which may be long after the decision."""
        if vote.over:
            self._record_when_complete(vote)
        elif not vote.concluded:
            self._advance(vote)

    # ------------------------------------------------------------ 4. deliver the result

    def _deliver(self, vote: StepVote) -> None:
        result = vote_result(vote)
        if result.whole():
            vote.decided(result)
        else:
            vote.short_with = set(self._available())  # see `_wait_for_learners`

    def _end(self, vote: StepVote) -> None:
        vote.over = True
        self._record_when_complete(vote)

    def _record_when_complete(self, vote: StepVote) -> None:
        """Record the evidence once all ballots are in, including those after the update."""
        if vote.open or vote.round is None:
            return
        if self._approximate is not None:
            retry = partial(self._record_when_complete, vote)
            if self._approximate.measure_next_disagreement(vote, then=retry):
                return
        self._faults.record(vote)

    # ------------------------------------------------------------ timeouts and failures

    def _time_out_ballots(self, vote: StepVote) -> None:
        """Give the work of late learners to others."""
        assert vote.round is not None
        timeout_s = self._ballot_timeout_s()
        if self._dispatcher.now() - vote.since <= timeout_s:
            return
        vote.since = self._dispatcher.now()
        why = f"over {timeout_s:.3g} s"
        for name in vote.round.give_up():
            self._journal.write("learner/late", step=vote.prepared.step, learner=name, why=why)
            self._learners.wait_for(name)
        self._advance(vote)

    def _ballot_timeout_s(self) -> float:
        """Return the timeout, adapted to recent ballots since the work is redundant."""
        if len(self._durations_s) < MIN_TIMED_BALLOTS:
            return self._deadline_s
        return min(self._deadline_s, max(LEAST_S, straggler_timeout(self._durations_s)))

    def _wait_for_learners(self, vote: StepVote, too_few: set[str]) -> None:
        """Vote again if another learner has joined, or decide without one after the patience."""
        if self._learners.expects_learner():  # which may take longer than the patience
            vote.began = self._dispatcher.now()
        if self._dispatcher.now() - vote.began <= self._patience_s:
            if self.ready() and set(self._available()) - too_few:
                self._vote_again(vote, vote.parts)
            return
        vote.short_with = None
        if vote.round is None and not too_few <= self._alone:
            self._alone = too_few
            self._agree_on_weights(vote)
        else:
            vote.decided(vote_result(vote))

    def _vote_again(self, vote: StepVote, parts: list[int]) -> None:
        self._end(vote)
        self._request_bases(StepVote(vote.prepared, vote.decided, parts, began=vote.began))

    def _on_ballot_failed(self, vote: StepVote, task: Task, error: Exception) -> None:
        name, position = task
        part = vote.parts[position]
        self._pending[name] -= 1
        call = vote.open.pop(task)
        if was_raised(error):
            # Other learners would only raise too, so the vote waits until the cause is known.
            self._learners.reproducer.add_call(call, [vote.prepared.batches[part]], error)
            if vote.undecided():
                vote.over = True
                self._postponed = vote
            self._continue(vote)
        elif not isinstance(error, PayloadLost):
            self._on_learner_failed(vote, name, call.node, error)
        elif vote.undecided():  # the micro-batch was lost with its machine
            self._vote_again(vote, [other for other in vote.parts if other != part])
        else:
            self._continue(vote)

    def _on_learner_failed(
        self, vote: StepVote, name: str, actor: ActorHandle, error: Exception
    ) -> None:
        """Replace a failed learner and continue the vote without it."""
        self._learners.failed(actor, error)
        if vote.round is not None:
            vote.round.lose(name)
            self._continue(vote)
            return
        vote.basis.pop(name, None)
        if vote.basis:
            self._agree_on_weights(vote)
        else:  # no learner is left to report its weights
            vote.short_with = set()


def _reject_winner(vote: StepVote, position: int) -> None:
    """Discard the vote of the learner whose gradient did not match its digest."""
    assert vote.round is not None
    poll = vote.round.polls[position]
    approximate_winner = vote.near.pop(position, None)
    sender = poll.source if approximate_winner is None else approximate_winner[0]
    if sender == poll.source:
        vote.round.delivered(sender, position, right=False)
    else:
        poll.drop(sender, BallotFault.PAYLOAD)
