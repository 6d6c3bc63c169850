"""Turn the ranks' reports of a block into journal events and step results."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from workflow.averaging.blocks import Block, BlockReport, Contribution, StepReport
from workflow.averaging.step_table import BUSY_S, FIRST_TERM, GRADIENT_S, StepTable
from workflow.runtime.executor import ActorHandle
from workflow.state.journal import Journal
from workflow.training.carried import Observer
from workflow.training.group import Replies
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners.protection import Protection
from workflow.training.protocols import Review, StepResult
from workflow.training.replay.shard_work import PreparedStep
from workflow.training.voting import VoteResult

log = logging.getLogger(__name__)

NON_FINITE = "non-finite values"
MEAN = "mean"  # in place of a learner's name, in the `learner/loss` event of a large group
BY_GRADIENT = ("density", "norms", "cosines", "agreement")  # metrics of which ranks may know a part

Event = tuple[str, Mapping[str, Any]]  # of the journal: its name and fields


@dataclass(kw_only=True)
class Assignment:
    """A block, and what only the driver knows about it."""

    block: Block
    nodes: Sequence[ActorHandle]  # by rank
    prepared: Sequence[PreparedStep] = ()
    missing: dict[int, list[str]] = field(default_factory=dict)  # gradients left out, by step
    deals: dict[int, Mapping[str, Any]] = field(default_factory=dict)  # `vote/deal` events
    vote: VoteResult | None = None  # whose winners it aggregates
    outputs: list[Sequence[str]] = field(default_factory=list)  # keys of carried state, by rank
    early: bool = False  # see `Request`


def skipped_step(
    step: int, quorum: int, missing: Sequence[str] = (), non_finite: bool = False
) -> StepResult:
    """Return the result of a step without any gradient."""
    event = {
        "step": step,
        "heard": [],
        "missing": [*missing],
        "used": [],
        "suspects": {},
        "reason": f"quorum: 0 usable of {quorum} required",
        "norms": {},
    }
    return StepResult(event=event, non_finite=non_finite)


@dataclass(kw_only=True)
class _RankReports:
    """What the ranks reported of one step.

    Attributes:
        details: By rank. Of a large group, only the reports that have more than their losses.
        losses: The total loss of each gradient, by name.
        events: The journal's events for those losses.
        busy_s: The shortest time that a rank spent on the exchange; the others also waited.
    """

    details: Mapping[int, StepReport]
    losses: Mapping[str, float]
    events: Sequence[Event]
    busy_s: float


def _read_singly(assignment: Assignment, replies: Replies, rank: int) -> Iterator[_RankReports]:
    """Yield the reports of each step that a rank finished, with an event for each gradient."""
    finished = zip(assignment.block.steps.items(), replies.results[rank].steps, strict=False)
    for i, ((number, inputs), shared) in enumerate(finished):
        reports = {
            other: report.steps[i]
            for other, report in replies.results.items()
            if i < len(report.steps)
        }
        events = []
        if assignment.vote is None:
            losses = _total_losses(inputs, shared, reports)
            events = _loss_events(assignment, number, reports, losses)
        else:  # the ballots are in the journal already
            losses = dict(assignment.vote.losses)
        busy_s = min(report.busy_s for report in reports.values())
        yield _RankReports(details=reports, losses=losses, events=events, busy_s=busy_s)


def _tables(assignment: Assignment, replies: Replies) -> dict[int, StepTable]:
    """Return the ranks' tables, if each computed its own gradient in the same steps, or else {}."""
    reports = replies.results.items()
    tables = {rank: one.steps for rank, one in reports if isinstance(one.steps, StepTable)}
    if len(tables) < len(assignment.nodes) or assignment.deals or assignment.vote is not None:
        return {}
    inputs, *later = assignment.block.steps.values()
    own = [(node.name, (rank,)) for rank, node in enumerate(assignment.nodes)]
    dealt_alike = all(other == inputs for other in later)
    same_shape = len({(len(table), table.terms) for table in tables.values()}) == 1
    if dealt_alike and same_shape and [(one.name, one.ranks) for one in inputs] == own:
        return dict(sorted(tables.items()))
    return {}


def _read_tables(
    assignment: Assignment, tables: Mapping[int, StepTable], rank: int
) -> Iterator[_RankReports]:
    """Like `_read_singly`, with one event for all gradients and one for their mean."""
    inputs = next(iter(assignment.block.steps.values()))
    names = [gradient.name for gradient in inputs]
    parts = [gradient.part for gradient in inputs]
    details: dict[int, dict[int, StepReport]] = defaultdict(dict)
    for other, table in tables.items():
        for i, report in table.details.items():
            details[i][other] = report
    width = FIRST_TERM + len(tables[rank].terms)
    for i, columns in enumerate(np.stack([t.rows[:, :width] for t in tables.values()], axis=-1)):
        terms = dict(zip(tables[rank].terms, columns[FIRST_TERM:].tolist(), strict=True))
        gradient_s = columns[GRADIENT_S].tolist()
        means = {term: sum(values) / len(values) for term, values in terms.items()}
        each = {"learners": names, "parts": parts, "terms": terms, "busy_s": gradient_s}
        mean = {
            "learner": MEAN,
            "value": means["total"],
            "terms": means,
            "busy_s": sum(gradient_s) / len(gradient_s),
        }
        yield _RankReports(
            details={rank: tables[rank][i]} | details[i],
            losses=dict(zip(names, terms["total"], strict=True)),
            events=[("learner/losses", each), ("learner/loss", mean)],
            busy_s=float(columns[BUSY_S].min()),
        )


def _total_losses(
    inputs: Sequence[Contribution], shared: StepReport, reports: Mapping[int, StepReport]
) -> dict[str, float]:
    """Return the loss of each gradient; NaN if it was lost with all the ranks that knew it."""
    names = [gradient.name for gradient in inputs]
    totals = shared.totals or next((r.totals for r in reports.values() if r.totals), ())
    if totals:
        return dict(zip(names, totals, strict=True))
    known = {
        name: terms["total"]
        for report in reports.values()
        for name, (terms, _) in report.losses.items()
    }
    return {name: known.get(name, math.nan) for name in names}


def _loss_events(
    assignment: Assignment,
    step: int,
    reports: Mapping[int, StepReport],
    losses: Mapping[str, float],
) -> list[Event]:
    """Return a `learner/loss` event for each gradient that a rank computed in a step."""
    voting = step in assignment.deals
    events: list[Event] = []
    for name, part, ranks, _, auditors in assignment.block.steps[step]:
        for rank in ranks + auditors:
            learner = assignment.nodes[rank].name
            if rank in reports:
                terms, busy_s = reports[rank].losses[name]
            else:  # it died before it reported
                terms = {"total": losses[name]}
                busy_s = 0.0
            fields = {
                "learner": learner,
                "part": part,
                "value": terms["total"],
                "terms": terms,
                "busy_s": busy_s,
            }
            if learner != name and not voting:
                fields["instead_of"] = name
            events.append(("learner/loss", fields))
    return events


class ReportReader:
    """Reads the reports of data-parallel blocks."""

    def __init__(
        self,
        journal: Journal,
        observer: Observer,
        learners: LearnerGroup,
        protection: Protection | None,
    ) -> None:
        self._journal = journal
        self._observer = observer
        self._learners = learners
        self._protection = protection
        self._warned = False  # about non-finite values

    def read(self, assignment: Assignment, replies: Replies, rank: int, plan: str) -> Review:
        """Return the steps that a rank finished. `plan` names the all-reduce schedule."""
        typical: BlockReport = replies.results[rank]
        began = replies.arrived_at[rank] - typical.total_s
        if tables := _tables(assignment, replies):
            by_step = _read_tables(assignment, tables, rank)
        else:
            by_step = _read_singly(assignment, replies, rank)
        steps = [
            self._step(assignment, number, reports.details[rank], reports, began, plan)
            for number, reports in zip(assignment.block.steps, by_step, strict=False)
        ]
        if assignment.vote is not None:  # its duration excludes the gradients
            return Review(steps=steps)
        step_s = (typical.total_s - typical.overhead_s) / len(steps)
        return Review(steps=steps, step_s=step_s, overhead_s=typical.overhead_s)

    def journal_block(self, assignment: Assignment, replies: Replies, count: int) -> None:
        """Journal the block's traffic, and the events of its transport."""
        sent = max(report.sent_bytes for report in replies.results.values())
        first = min(assignment.block.steps)
        self._journal.write("reduce/block", step=first, value=count, sent_bytes=sent)
        for rank, report in replies.results.items():
            for event, fields in report.events:
                self._journal.write(event, **{**fields, "learner": assignment.nodes[rank].name})

    def _step(
        self,
        assignment: Assignment,
        number: int,
        shared: StepReport,
        ranks: _RankReports,
        began: float,
        plan: str,
    ) -> StepResult:
        """Return one step's result. `shared` is the report that holds for all ranks."""
        block = assignment.block
        vote = assignment.vote
        inputs = block.steps[number]
        reports = ranks.details
        voting = vote is not None or number in assignment.deals

        events: list[Event] = []
        if number in assignment.deals:
            events.append(("vote/deal", assignment.deals[number]))
        events += ranks.events
        if shared.lr is not None:
            events.append(("learner/lr", {"value": shared.lr}))

        names = [gradient.name for gradient in inputs]
        used = [name for name in names if name not in shared.rejected]
        reason = ""
        if shared.skipped:
            used = []
            # Only the rank in whose chunk a rule failed knows the details.
            reason = max((report.skipped for report in reports.values()), key=len)
        event = self._statistics(block, number, used, shared, reports)
        event |= {
            "t": began + shared.ended_s,
            "step": number,
            "heard": names,
            "missing": assignment.missing.get(number, []),
            "used": used,
            "reason": reason,
            "busy_s": ranks.busy_s,
            "plan": plan,
        }
        if voting:
            event |= {"forged": [], "unverified": [*block.unverified]}

        suspects = event["suspects"]
        problems = {name: suspects.pop(name, NON_FINITE) for name in shared.rejected}
        opposing = tuple(suspects)
        other_causes = {name: why for r in reports.values() for name, why in r.problems.items()}
        non_finite = [name for name in problems if name not in other_causes]
        problems |= other_causes
        if shared.rejected:
            makers = {name: name for name in names}
            if not voting:
                makers = {c.name: assignment.nodes[c.ranks[0]].name for c in inputs}
            confirmed = [c.name for c in inputs if block.checks.expects_nan(number, c.part)]
            honest = self._honest(number, non_finite, makers, ranks.losses, confirmed)
            suspects |= {makers[name]: why for name, why in problems.items() if name not in honest}
            if non_finite:
                event["non_finite"] = non_finite
        return StepResult(
            event=event,
            parts={gradient.name: gradient.part for gradient in inputs},
            losses=ranks.losses,
            non_finite=bool(non_finite or (vote and vote.spoilt)),
            opposing=opposing,
            unprotected=self._protection.gap(event) if self._protection else "",
            events=events,
        )

    def _statistics(
        self,
        block: Block,
        number: int,
        used: Sequence[str],
        shared: StepReport,
        reports: Mapping[int, StepReport],
    ) -> dict[str, Any]:
        """Return norms, angles and suspects, unless they were lost with an aggregator."""
        grams = [report.gram for report in reports.values() if report.gram is not None]
        if used and grams and all(rank in reports for rank in block.aggregators):
            gram = sum(grams[1:], grams[0])
            return self._observer.observe(number, used, gram, len(shared.rejected), block.rule)

        found: dict[str, Any] = {"suspects": {}, "norms": {}}
        for report in reports.values():
            for key, value in report.metrics.items():
                if key in BY_GRADIENT:
                    found.setdefault(key, {}).update(value)
                else:
                    found[key] = value
        of_plugins = [r.metrics["suspects"] for r in reports.values() if "suspects" in r.metrics]
        if used and "agreement" in found and not of_plugins:
            found["suspects"] = self._observer.record_agreement(number, found["agreement"])
        else:  # the replicas of a `reducer.use` class must all name a suspect
            found["suspects"] = {
                name: why
                for name, why in found["suspects"].items()
                if all(name in suspects for suspects in of_plugins)
            }
        return found

    def _honest(
        self,
        step: int,
        names: Sequence[str],
        makers: Mapping[str, str],
        losses: Mapping[str, float],
        confirmed: Collection[str],
    ) -> list[str]:
        """Return the non-finite gradients for which the data or the weights are to blame.

        That is so if the loss is not finite, if most learners are affected, or if other learners
        have `confirmed` it.
        """
        affected = {makers[name] for name in names}
        widespread = 2 * len(affected) > min(len(makers), len(self._learners.members))
        explained = {*confirmed, *(name for name in names if not math.isfinite(losses[name]))}
        honest = [name for name in names if widespread or name in explained]
        if honest and not self._warned:
            self._warned = True
            log.warning(
                "Step %d: the loss or gradient of %d of %d micro-batches is NaN or infinite. Such "
                "micro-batches are left out.",
                *(step, len(honest), len(makers)),
            )
        return honest
