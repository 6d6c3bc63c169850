"""Vote within `reducer.tolerance`, by asking an actor for the distances between gradients."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from workflow.data.types import Array
from workflow.runtime.dispatcher import DriverContext
from workflow.training.voting.step_vote import Pair, StepVote
from workflow.votes.ballots import BallotFault
from workflow.votes.poll import Poll, PollStatus, majority
from workflow.votes.rounds import Task
from workflow.votes.tolerance import nearest_majority

# Takes references to k gradients, and a callback for their (k, k) relative distances.
Compare = Callable[[Sequence[Any], Callable[[Array], None]], None]


class ApproximateVoting:
    """Compares the gradients of a micro-batch whose digests differ.

    Args:
        driver: Provides the journal.
        tolerance: The largest relative distance at which two gradients agree.
        compare: Requests distances.
    """

    def __init__(self, driver: DriverContext, *, tolerance: float, compare: Compare) -> None:
        self._journal = driver.journal
        self._tolerance = tolerance
        self._compare = compare

    def find_majorities(self, vote: StepVote, then: Callable[[], None]) -> None:
        """Set `vote.near` for the micro-batches without an exact majority, then call `then`."""
        assert vote.round is not None
        candidates: dict[int, list[Task]] = {}
        for poll in vote.round.polls:
            if poll.standing is PollStatus.VERIFIED or poll.copies == 1 or poll.part in vote.near:
                continue
            tasks = _comparable_tasks(vote, poll)
            if len(tasks) >= majority(poll.copies):
                candidates[poll.part] = tasks
        if not candidates:
            then()
            return

        vote.near |= dict.fromkeys(candidates)
        waiting = set(candidates)

        def on_distances(position: int, distances: Array) -> None:
            self._choose_winner(vote, position, candidates[position], distances)
            waiting.discard(position)
            if not waiting:
                then()

        for position, tasks in candidates.items():
            self._compare(_payloads(vote, tasks), partial(on_distances, position))

    def measure_next_disagreement(self, vote: StepVote, then: Callable[[], None]) -> bool:
        """Measure one micro-batch whose ballots differ by an unknown distance, then call `then`.

        Returns:
            False, without calling `then`, if there is no such micro-batch.
        """
        for position in range(len(vote.parts)):
            tasks = [
                task
                for task, reply in vote.replies.items()
                if task[1] == position and reply.report.finite
            ]
            digests = {vote.replies[task].report.digest for task in tasks}
            measured = all((position, name, name) in vote.distances for name, _ in tasks)
            if len(digests) > 1 and not measured:
                self._compare(_payloads(vote, tasks), partial(_store, vote, tasks, then))
                return True
        return False

    def _choose_winner(
        self, vote: StepVote, position: int, tasks: list[Task], distances: Array
    ) -> None:
        assert vote.round is not None
        vote.distances |= distances_by_pair(tasks, distances)
        needed = majority(vote.round.polls[position].copies)
        found = nearest_majority(distances, tolerance=self._tolerance, needed=needed)
        record = partial(
            self._journal.write, "vote/near", step=vote.prepared.step, part=vote.parts[position]
        )
        if found is None:
            vote.near[position] = None
            record(agreed=[], value=None, slack=0.0)
            return
        winner = tasks[found.chosen]
        vote.near[position] = winner
        record(
            agreed=[tasks[i][0] for i in found.agreed],
            value=found.farthest,
            slack=self._tolerance * vote.replies[winner].report.norm,
        )


def distances_by_pair(tasks: Sequence[Task], table: Array) -> dict[Pair, float]:
    """Label (k, k) distances. Those of a gradient which was lost are unknown, and count as 0."""
    lost = [not math.isfinite(table[i, i]) for i in range(len(tasks))]
    return {
        (position, first, second): 0.0 if lost[i] or lost[j] else float(table[i, j])
        for i, (first, position) in enumerate(tasks)
        for j, (second, _) in enumerate(tasks)
    }


def _comparable_tasks(vote: StepVote, poll: Poll) -> list[Task]:
    """Return a poll's ballots that are valid, apart from coming from another environment."""
    return [
        (name, poll.part)
        for name in sorted(poll.assigned)  # excludes learners on probation
        if (name, poll.part) in vote.replies
        and poll.faults.get(name) in (None, BallotFault.ENVIRONMENT)
    ]


def _payloads(vote: StepVote, tasks: Sequence[Task]) -> list[Any]:
    return [vote.replies[task].call.payloads[0] for task in tasks]


def _store(vote: StepVote, tasks: list[Task], then: Callable[[], None], distances: Array) -> None:
    vote.distances |= distances_by_pair(tasks, distances)
    then()
