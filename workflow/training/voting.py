"""Coordinate training steps in which r learners compute each micro-batch and vote on the result.

    agree on weights -> assign -> collect ballots -> one gradient per micro-batch -> aggregate

Ballots that arrive after the decision still count as evidence. The driver receives only digests,
and only the winning gradients are transferred to the reducer. The voting logic is in
`workflow.votes`.
"""

from __future__ import annotations

import math
import secrets
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.errors import ConfigError, PayloadLost, QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.batch_scheduler import PreparedStep
from workflow.training.learner_group import LearnerGroup
from workflow.training.retrial import was_raised
from workflow.training.stragglers import REMEMBERED, straggler_timeout
from workflow.types import Array
from workflow.votes.ballots import Ballot, BallotFault
from workflow.votes.evidence import Evidence
from workflow.votes.hosts import across_hosts
from workflow.votes.manifest import AUDITED, Manifest, MicroBatchSpec, assign_step, step_key
from workflow.votes.placements import Placement, Redrawn
from workflow.votes.poll import PollStatus, majority
from workflow.votes.redundancy import Redundancy
from workflow.votes.rounds import Task, VotingRound
from workflow.votes.tolerance import nearest_majority

FEW = 10  # ballots needed to estimate a timeout
LEAST_S = 2.0  # minimum ballot timeout
HEALED = 2  # resynchronisations allowed before a learner is excluded as Byzantine

Compare = Callable[[Sequence[Any], Callable[[Array], None]], None]  # references -> distances


@dataclass(frozen=True, kw_only=True)
class VoteResult:
    """The outcome of a step's vote, keyed by micro-batch name ("part-0")."""

    gradients: Mapping[str, ActorFuture]
    losses: Mapping[str, float]
    digests: Mapping[str, str]  # "" if learners disagree or none computed the gradient
    unverified: frozenset[str]  # uncontested, but with too few votes

    spoilt: frozenset[str] = frozenset()  # a majority reported a non-finite gradient

    def whole(self) -> bool:
        """Return whether a majority verified each gradient or reported it as non-finite."""
        there = {name for name, digest in self.digests.items() if digest}
        return there | self.spoilt == self.digests.keys() and not self.unverified


@dataclass
class StepVote:
    """The votes of one step."""

    prepared: PreparedStep
    decided: Callable[[VoteResult], None]
    parts: list[int]  # micro-batch indices; VotingRound uses positions in this list
    # Weight digest and environment by learner; empty until the learner replies.
    basis: dict[str, Mapping[str, str]] = field(default_factory=dict)
    round: VotingRound | None = None
    open: dict[Task, ActorFuture] = field(default_factory=dict)
    answers: dict[Task, tuple[ActorFuture, Mapping[str, Any]]] = field(default_factory=dict)
    began: float = 0.0  # [s] from which the patience runs, on the dispatcher's clock
    since: float = 0.0  # [s] of the latest request
    asked_at: dict[Task, float] = field(default_factory=dict)  # [s]
    told: bool = False
    short_with: set[str] | None = None  # the learners that were too few for a majority
    near: dict[int, Task | None] = field(default_factory=dict)  # winners within the tolerance
    # Relative distances by (position, learner, learner), as far as they were measured.
    distances: dict[tuple[int, str, str], float] = field(default_factory=dict)
    over: bool = False


def majority_environment(
    vote: StepVote, used: Sequence[str], *, least: int
) -> tuple[str, list[str]]:
    """Return the most common environment and the voters: its learners, or all if too few."""
    environments = {n: vote.basis[n]["environment"] for n in used if vote.basis.get(n)}
    counted = Counter(environments[name] for name in sorted(environments))
    environment, count = counted.most_common(1)[0] if counted else ("", 0)
    if len(counted) == 1 or count < least:
        return environment, [*used]
    return environment, [n for n in used if environments.get(n, environment) == environment]


def micro_batch_name(part: int) -> str:
    """Return the name that identifies a micro-batch in gradients and result metadata."""
    return f"part-{part}"


def micro_batch_spec(manifest: Mapping[str, Any]) -> MicroBatchSpec:
    """Build a micro-batch's spec from its replay shard's manifest."""
    return MicroBatchSpec(
        data=manifest["digest"], rows=tuple(tuple(row) for row in manifest["rows"])
    )


def distances_by_pair(tasks: Sequence[Task], table: Array) -> dict[tuple[int, str, str], float]:
    """Label a table of distances. That of a gradient which was lost is unknown, and counts as 0."""
    lost = [not math.isfinite(table[i, i]) for i in range(len(tasks))]
    return {
        (place, one, other): 0.0 if lost[i] or lost[j] else float(table[i, j])
        for i, (one, place) in enumerate(tasks)
        for j, (other, _) in enumerate(tasks)
    }


def vote_result(vote: StepVote) -> VoteResult:
    """Return the result so far. Micro-batches without a gradient count as missing."""
    tasks: dict[str, Task] = {}
    unverified, spoilt = set(), set()
    for verdict, poll in (
        zip(vote.round.verdicts(), vote.round.polls, strict=True) if vote.round else ()
    ):
        name, near = micro_batch_name(vote.parts[verdict.part]), vote.near.get(verdict.part)
        if near is None and verdict.standing is PollStatus.LOST:
            not_finite = [*poll.faults.values()].count(BallotFault.NOT_FINITE)
            spoilt |= {name} if not_finite >= majority(poll.copies) else set()
            continue
        tasks[name] = near or (verdict.source, verdict.part)
        if near is None and verdict.standing is PollStatus.UNVERIFIED and poll.copies > 1:
            unverified.add(name)
    told = {name: vote.answers[task][1] for name, task in tasks.items()}
    digests = {name: receipt["digest"] for name, receipt in told.items()}
    return VoteResult(
        gradients={name: vote.answers[task][0] for name, task in tasks.items()},
        losses={name: receipt["loss"]["total"] for name, receipt in told.items()},
        digests={**dict.fromkeys(map(micro_batch_name, vote.parts), ""), **digests},
        unverified=frozenset(unverified),
        spoilt=frozenset(spoilt),
    )


class VoteCoordinator:
    """Assigns each micro-batch to r learners, counts their ballots and records evidence."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        team: LearnerGroup,
        redundancy: Redundancy,
        placement: Placement,
        tolerance: float | None,
        compare: Compare,
        max_byzantine: int,
        seed: int,
        deadline_s: float,
        suspects: dict[str, str],
    ) -> None:
        self._inbox, self._journal, self._team = driver.inbox, driver.journal, team
        self._patience_s, self._deadline_s = driver.patience_s, deadline_s
        self._redundancy, self._seed, self._suspects = redundancy, seed, suspects
        self._tolerance, self._compare = tolerance, compare
        self._placement, self._secret = placement, secrets.token_hex()
        self.evidence = Evidence(max_byzantine=max_byzantine)
        self._unlike: Counter[str] = Counter()  # weight mismatches per learner
        self._took_s: deque[float] = deque(maxlen=REMEMBERED)  # durations of recent ballots
        self._busy: Counter[str] = Counter()  # pending gradients, including earlier steps
        self._vote: StepVote | None = None
        self._postponed: StepVote | None = None
        self._alone: Set[str] = set()  # learners present when waiting for others timed out

    def least(self) -> int:
        """Return the number of learners that a majority needs."""
        return self._redundancy.least() + len(self.evidence.excluded.keys() & self._team.members)

    def ready(self) -> bool:
        """Return whether a majority is possible now; raise QuorumError if it never will be."""
        wanted, excluded = self._redundancy.least(), self.evidence.excluded
        if len(set(self._team.members) - set(excluded)) < wanted:
            raise QuorumError(
                f"reducer.redundancy: voting needs at least {wanted} trusted learners. "
                f"Of {len(self._team.members)} learners, these are excluded: "
                + "; ".join(f"{name} ({e.why})" for name, e in sorted(excluded.items()))
                + ". Start more learners."
            )
        return len(self._used()) >= wanted

    def begin(self, prepared: PreparedStep, decided: Callable[[VoteResult], None]) -> None:
        """Start computing and voting on a step's gradients; call `decided` with the result."""
        self._begin(StepVote(prepared, decided, sorted(prepared.batches), began=self._inbox.now()))

    def _begin(self, vote: StepVote) -> None:
        self._vote = vote
        vote.basis = {name: {} for name in self._used()}
        for name in vote.basis:
            call = self._team.call(name, "basis")
            gone = partial(self._gone, vote, name, call.node)
            holds = partial(self._holds, vote, name)
            self._inbox.expect(call, holds, gone, within_s=self._patience_s, raised=gone)

    def accepts(self, receipt: Mapping[str, Any]) -> bool:
        """Return whether all gradients matched their digests; request replacements if not."""
        vote = self._vote
        assert vote is not None
        if not receipt["forged"]:
            vote.over = True
            self._close(vote)
            return True
        assert vote.round is not None
        for place, part in enumerate(vote.parts):
            if micro_batch_name(part) in receipt["forged"]:
                source, near = vote.round.polls[place].source, vote.near.pop(place, None)
                if near is None or near[0] == source:
                    vote.round.delivered(source, place, right=False)
                else:
                    vote.round.polls[place].drop(near[0], BallotFault.PAYLOAD)
        vote.told, vote.since = False, self._inbox.now()
        self._go_on(vote)
        return False

    def cancel(self) -> None:
        """Give up the current step's vote."""
        if (vote := self._vote) is not None:
            vote.over, vote.round, self._vote = True, vote.round if vote.open else None, None

    def state(self) -> dict[str, Any]:
        """Return the evidence against learners as JSON-compatible values."""
        return self.evidence.state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the evidence."""
        self.evidence.load_state(state)

    def watch(self) -> None:
        """Time out late ballots, and retry a step that lacked learners once more have joined."""
        vote = self._vote
        if vote is None:
            return
        if vote is self._postponed:
            if not (self._team.retrial.busy()) and self.ready():
                self._begin(
                    StepVote(vote.prepared, vote.decided, vote.parts, began=self._inbox.now())
                )
        elif vote.short_with is not None:
            self._try_again(vote, vote.short_with)
        elif vote.round and not vote.told and self._inbox.now() - vote.since > self._allowed_s():
            why = f"over {self._allowed_s():.3g} s"
            vote.since = self._inbox.now()
            for name in vote.round.give_up():
                self._journal.write("learner/late", step=vote.prepared.step, learner=name, why=why)
                self._team.wait_for(name)
            self._go_on(vote)

    def _allowed_s(self) -> float:
        """Return the ballot timeout, adapted to recent ballots since the work is redundant."""
        if len(self._took_s) < FEW:
            return self._deadline_s
        return min(self._deadline_s, max(LEAST_S, straggler_timeout(self._took_s)))

    def _try_again(self, vote: StepVote, before: set[str]) -> None:
        if self._team.expects_learner():  # which may take longer than the patience
            vote.began = self._inbox.now()
        if self._inbox.now() - vote.began > self._patience_s:
            vote.short_with = None
            if vote.round is None and not before <= self._alone:
                self._alone = before  # no others joined, so decide with those present
                self._agree(vote)
            else:
                vote.decided(vote_result(vote))
        elif self.ready() and set(self._used()) - before:
            vote.over = True
            self._close(vote)
            self._begin(StepVote(vote.prepared, vote.decided, vote.parts, began=vote.began))

    # ------------------------------------------------------------ assignment

    def _used(self) -> list[str]:
        return [name for name in self._team.in_step() if name not in self.evidence.excluded]

    def _holds(self, vote: StepVote, name: str, basis: Mapping[str, str]) -> None:
        """Record a learner's weight digest and environment, then look for a majority."""
        vote.basis[name] = basis
        if self._tolerance is None:
            self._refuse_unlike(vote)
        self._agree(vote)

    def _agree(self, vote: StepVote) -> None:
        if vote.round is not None or vote.over:
            return
        told = {name: basis["weights"] for name, basis in vote.basis.items() if basis}
        digest, count = Counter(told.values()).most_common(1)[0] if told else ("", 0)
        everybody = len(
            self._team.members.keys() - self.evidence.excluded - self._team.aside.keys()
        )
        alone = vote.basis.keys() <= self._alone
        max_byzantine = 0 if alone else min(self.evidence.left(), (everybody - 1) // 2)
        if count >= majority(len(vote.basis)) and count > max_byzantine:
            self._deal(vote, digest)
        elif len(told) == len(vote.basis) < everybody:
            vote.short_with = set(vote.basis)  # rejoining learners may complete a majority
        elif len(told) == len(vote.basis):
            raise QuorumError(
                "No majority of learners has the same weights before step "
                f"{vote.prepared.step} (digests: {told}). Resume from the newest checkpoint."
            )

    def assign_ahead(self, prepared: PreparedStep, weights: str) -> Mapping[str, Any] | None:
        """Draw the groups of a step in a block that starts from the given weights.

        Returns:
            The fields of its `vote/deal` event, or None if a unanimous vote would not settle the
            step: a group is incomplete, or a learner on probation has to be checked.
        """
        if not prepared.batches or self.evidence.probation(prepared.step):
            return None
        manifest, deal = self._assign(prepared, sorted(prepared.batches), weights, "", self._used())
        return {**deal, "unlike": []} if manifest.copies == (*map(len, manifest.groups),) else None

    def _deal(self, vote: StepVote, weights: str) -> None:
        used = self._used()
        environment, alike = majority_environment(vote, used, least=self._redundancy.least())
        free = [name for name in alike if not self._busy[name]]
        among = free if len(free) >= self._redundancy.least() else alike
        manifest, deal = self._assign(vote.prepared, vote.parts, weights, environment, among)
        self._journal.write("vote/deal", **deal, unlike=sorted(set(used) - set(alike)))
        vote.round = VotingRound(manifest, alike, max_byzantine=self.evidence.left())
        vote.since = self._inbox.now()
        self._go_on(vote)

    def _assign(
        self,
        prepared: PreparedStep,
        parts: Sequence[int],
        weights: str,
        environment: str,
        among: Sequence[str],
    ) -> tuple[Manifest, dict[str, Any]]:
        """Return a step's manifest, and the journal fields from which it can be audited."""
        step, there = prepared.step, self._team.in_step()
        key = step_key(self._seed, step, weights)
        secret = step_key(self._seed, step, self._secret)
        copies = self._redundancy.copies(len(parts), self.evidence, step=step, key=secret)
        audit_key = secret if AUDITED in copies else ""
        deal = partial(
            assign_step,
            step,
            seed=self._seed,
            weights=weights,
            environment=environment,
            parts=[micro_batch_spec(prepared.manifests[part]) for part in parts],
            copies=copies,
            audit_key=audit_key,
            learners=among,
            probation=[
                n for n in self.evidence.probation(step) if n in there and not self._busy[n]
            ],
        )
        placement, members = self._placement, self._team.members
        hosts = {name: str(members[name].node.host) if name in members else "" for name in among}
        hosts = hosts if len(set(hosts.values()) - {""}) > 1 else {}
        try:
            manifest = deal(placement=across_hosts(placement, hosts))
        except ConfigError:  # Latin squares do not fit while a learner is missing
            manifest = deal(placement=across_hosts(placement := Redrawn(), hosts))
        return manifest, {
            "step": step,
            "weights": weights,
            "key": key,
            "parts": parts,
            "copies": manifest.copies,
            "groups": manifest.groups,
            "shadows": dict(manifest.shadows),
            "manifest": manifest.digest,
            "among": among,
            "placement": str(placement),
            **({"hosts": hosts} if hosts else {}),
            **({"audit_key": audit_key} if audit_key else {}),
        }

    def _refuse_unlike(self, vote: StepVote) -> None:
        """Raise QuorumError if all learners have replied and too few share an environment."""
        environments = {n: basis["environment"] for n, basis in vote.basis.items() if basis}
        wanted = self._redundancy.least()
        most = max(Counter(environments.values()).values())
        asked = self._team.members.keys() - self.evidence.excluded
        if environments.keys() >= asked and most < wanted:
            raise QuorumError(
                f"reducer.redundancy: voting needs at least {wanted} learners with the same "
                f"software, processor and threads (found {environments}). Use identical "
                "environments, or set reducer.tolerance, for example to 1e-4."
            )

    # ------------------------------------------------------------ ballots

    def _go_on(self, vote: StepVote) -> None:
        """Dispatch the round's tasks, and conclude once all micro-batches are decided."""
        assert vote.round is not None
        while tasks := vote.round.tasks():
            there = self._team.in_step()
            for name, place in tasks:
                if name in there:
                    vote.since = self._inbox.now()  # each new request gets the full timeout
                    self._ask(vote, name, place)
                else:
                    vote.round.lose(name)
        for name, place in vote.round.fetches():  # stored objects need no explicit transfer
            vote.round.delivered(name, place, right=True)
        if vote.round.done() and not vote.told:
            vote.told = True
            if not self._look_nearer(vote):
                self._conclude(vote)

    def _conclude(self, vote: StepVote) -> None:
        chosen = vote_result(vote)
        if chosen.whole():
            vote.decided(chosen)
        else:
            vote.short_with = set(self._used())

    # ------------------------------------------------------------ approximate voting

    def _look_nearer(self, vote: StepVote) -> bool:
        """Request distances for micro-batches without an exact majority; return True if any."""
        assert vote.round is not None
        asked = {}
        for poll in vote.round.polls if self._tolerance is not None else ():
            if poll.standing is PollStatus.VERIFIED or poll.copies == 1 or poll.part in vote.near:
                continue
            right = [
                (name, poll.part)
                for name in sorted(poll.dealt)  # excludes learners on probation
                if (name, poll.part) in vote.answers
                and poll.faults.get(name) in (None, BallotFault.ENVIRONMENT)
            ]
            if len(right) >= majority(poll.copies):
                asked[poll.part] = right
        vote.near |= dict.fromkeys(asked)
        waiting = set(asked)
        for place, tasks in asked.items():
            payloads = [vote.answers[task][0].payloads[0] for task in tasks]
            self._compare(payloads, partial(self._compared, vote, waiting, place, tasks))
        return bool(asked)

    def _compared(
        self, vote: StepVote, waiting: set[int], place: int, tasks: list[Task], distances: Array
    ) -> None:
        assert vote.round is not None
        assert self._tolerance is not None
        vote.distances |= distances_by_pair(tasks, distances)
        near = nearest_majority(
            distances, tolerance=self._tolerance, needed=majority(vote.round.polls[place].copies)
        )
        vote.near[place] = None if near is None else tasks[near.chosen]
        agreed = [] if near is None else [tasks[i][0] for i in near.agreed]
        norm = 0.0 if near is None else vote.answers[tasks[near.chosen]][1]["norm"]
        self._journal.write(
            "vote/near",
            step=vote.prepared.step,
            part=vote.parts[place],
            agreed=agreed,
            value=None if near is None else near.farthest,
            slack=self._tolerance * norm,
        )
        waiting.discard(place)
        if not waiting:
            self._conclude(vote)

    def _ask(self, vote: StepVote, name: str, place: int) -> None:
        assert vote.round is not None
        batch = vote.prepared.batches[vote.parts[place]]
        call = self._team.call(name, "vote", batch, payloads=1)
        vote.open[name, place], vote.asked_at[name, place] = call, self._inbox.now()
        self._busy[name] += 1
        self._inbox.expect(
            call,
            partial(self._voted, vote, (name, place)),
            partial(self._no_vote, vote, (name, place)),
            within_s=self._patience_s if name in vote.round.manifest.shadows else math.inf,
            raised=partial(self._no_vote, vote, (name, place)),
        )

    def _voted(self, vote: StepVote, task: Task, receipt: Mapping[str, Any]) -> None:
        assert vote.round is not None
        name, place = task
        self._busy[name] -= 1
        self._took_s.append(self._inbox.now() - vote.asked_at[task])
        vote.answers[task] = vote.open.pop(task), receipt
        step = vote.prepared.step
        self._journal.write(
            "learner/loss",
            step=step,
            learner=name,
            part=vote.parts[place],
            value=receipt["loss"]["total"],
            terms=dict(receipt["loss"]),
            busy_s=receipt["busy_s"],
        )
        told = {key: receipt[key] for key in ("weights", "data", "environment", "digest", "finite")}
        vote.round.hear(Ballot(learner=name, step=step, part=place, **told))
        self._next(vote)

    def _no_vote(self, vote: StepVote, task: Task, error: Exception) -> None:
        assert vote.round is not None
        self._busy[task[0]] -= 1
        call = vote.open.pop(task)
        if was_raised(error):
            self._team.retrial.open_for(call, [vote.prepared.batches[vote.parts[task[1]]]], error)
            self._restart(vote)
        elif not isinstance(error, PayloadLost):
            self._gone(vote, task[0], call.node, error)
        elif vote.told or vote.over:
            self._next(vote)
        else:  # the micro-batch was lost with its machine; redo the step without it
            vote.over = True
            self._close(vote)
            left = [part for part in vote.parts if part != vote.parts[task[1]]]
            self._begin(StepVote(vote.prepared, vote.decided, left, began=vote.began))

    def _restart(self, vote: StepVote) -> None:
        """Begin an undecided vote again once the retrial is over. Others would only fail too."""
        if not (vote.told or vote.over):
            vote.over, self._postponed = True, vote
        self._next(vote)

    def _gone(self, vote: StepVote, name: str, node: ActorHandle, error: Exception) -> None:
        """Replace a failed learner and continue the vote without it."""
        self._team.failed(node, error)
        if vote.round is None:
            vote.basis.pop(name, None)
            if vote.basis:
                self._agree(vote)
            else:  # no learner is left to report its weights
                vote.short_with = set()
            return
        vote.round.lose(name)
        self._next(vote)

    def _next(self, vote: StepVote) -> None:
        if vote.over:
            self._close(vote)
        elif not vote.told:
            self._go_on(vote)

    # ------------------------------------------------------------ evidence

    def _close(self, vote: StepVote) -> None:
        """Record the evidence once all ballots are in, including those after the update."""
        if vote.open or vote.round is None:
            return
        for poll in vote.round.polls if self._tolerance is not None else ():
            tasks = [t for t, (_, r) in vote.answers.items() if t[1] == poll.part and r["finite"]]
            differ = len({vote.answers[task][1]["digest"] for task in tasks}) > 1
            if differ and any((poll.part, name, name) not in vote.distances for name, _ in tasks):
                payloads = [vote.answers[task][0].payloads[0] for task in tasks]
                self._compare(payloads, partial(self._close_measured, vote, tasks))
                return
        self._record(vote)

    def _close_measured(self, vote: StepVote, tasks: list[Task], distances: Array) -> None:
        vote.distances |= distances_by_pair(tasks, distances)
        self._close(vote)

    def _record(self, vote: StepVote) -> None:
        assert vote.round is not None
        manifest, verdicts = vote.round.manifest, vote.round.verdicts()
        close = {key for key, apart in vote.distances.items() if apart <= (self._tolerance or 0)}
        excluded = self.evidence.take(manifest, verdicts, vote.round.heard.values(), close)
        for verdict in verdicts:
            faults = {
                name: fault.value
                for name, fault in verdict.faults.items()
                if fault is not BallotFault.OUTVOTED
                or (verdict.part, name, verdict.source) not in close
            }
            verified = verdict.standing is PollStatus.VERIFIED or manifest.copies[verdict.part] == 1
            if faults or not verified:
                self._journal.write(
                    "vote/fault",
                    step=manifest.step,
                    part=vote.parts[verdict.part],
                    standing=verdict.standing.value,
                    votes=dict(verdict.votes),
                    faults=faults,
                )
        impure = {
            n: v.part for v in verdicts for n, f in v.faults.items() if f is BallotFault.WEIGHTS
        }
        for name, place in impure.items():
            self._unlike[name] += 1
            if self._unlike[name] > HEALED:
                excluded |= self.evidence.exclude(name, manifest.step, BallotFault.WEIGHTS.value)
            other = QuorumError("its weights differ from the majority's")
            self._team.lose(vote.answers[name, place][0].node, other)
        for name, why in excluded.items():
            self._journal.write("vote/excluded", step=manifest.step, learner=name, why=why)
            self._suspects[name] = why
