"""Choose what the ranks check in each step, and act when a check fails.

    the weights differ      -> `DivergenceResolver` replaces a learner, or goes back to agreed ones
    a gradient is suspect   -> other learners compute it; the fault is the learner's or the data's

Either way the step has changed nothing, and is planned again. The collective mean compares the
weights only between blocks, so a difference also undoes the steps since the checkpoint.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from workflow.averaging.blocks import SAME_WITHIN, BlockReport, Checks, Objection, explains
from workflow.errors import QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle
from workflow.training.membership.divergence import DivergenceResolver, Losses
from workflow.training.membership.error_reproducer import FailedCall
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners.reports import Assignment

# Once so many suspect gradients of so many steps have followed from the data, their like pass.
FALSE_ALARMS, RECENT_STEPS = 10, 100


class Suspect(NamedTuple):
    """A gradient that is not finite, or far larger than its peers."""

    node: ActorHandle
    step: int
    part: int
    batch: Any  # a reference
    norm: float


@dataclass(kw_only=True)
class Verdict:
    """What the checks of a block found.

    Attributes:
        agreed: The checksums of the weights that all learners had, by the steps before them.
        step: The first step that the block did not finish.
        checksums: Those before that step by learner, if they differ.
        suspects: Among the gradients of that step.
        contradictory: Whether ranks objected to it, but too few for the same reason.
        cause: Of the differing checksums, if it lies in the model.
    """

    agreed: dict[int, float] = field(default_factory=dict)
    step: int = 0
    checksums: Mapping[ActorHandle, float] = field(default_factory=dict)
    suspects: Sequence[Suspect] = ()
    contradictory: bool = False
    cause: str = ""


class Soundness:
    """The driver's side of `learners.peers.step_checks`.

    Args:
        driver: The run's shared services.
        learners: Learner membership.
        tolerated: Returns the number of learners that may be Byzantine.
        rechecks: Whether suspect gradients are computed again.
    """

    def __init__(
        self,
        driver: DriverContext,
        learners: LearnerGroup,
        *,
        tolerated: Callable[[], int],
        rechecks: bool,
    ) -> None:
        self._journal = driver.journal
        self._learners = learners
        self._tolerated = tolerated
        self._rechecks = rechecks
        self._resolver = DivergenceResolver(driver.journal, learners)
        self._cleared: deque[Suspect] = deque()  # those that followed from the data
        self._usual_norm = 0.0
        self._unchecked: int | None = None  # a step at which a Byzantine learner misled its peers
        self._late: tuple[Verdict, Losses] | None = None  # a difference that has entered updates

    def busy(self) -> bool:
        """Return whether training must wait, as no learner may go on alone while one is wrong."""
        return self._resolver.undecided() and self._learners.expects_learner()

    def checks(self, step: int) -> Checks:
        """Return the checks for a block that begins with this step."""
        if len(self._learners.members) < 2 or step == self._unchecked:
            return Checks()
        while self._cleared and self._cleared[0].step < step - RECENT_STEPS:
            self._cleared.popleft()
        frequent = [one.norm for one in self._cleared] if len(self._cleared) >= FALSE_ALARMS else []
        return Checks(
            weights=True,
            first_weights=self._resolver.undecided(),
            gradients=self._rechecks,
            usual_norm=self._usual_norm,
            cleared={(one.step, one.part): one.norm for one in self._cleared if one.step >= step},
            accepted_norm=SAME_WITHIN * max((n for n in frequent if not math.isnan(n)), default=0),
            accepts_nan=any(map(math.isnan, frequent)),
        )

    def judge(
        self,
        assignment: Assignment,
        reports: Mapping[int, BlockReport],
        *,
        late: bool = False,
    ) -> Verdict:
        """Read the reports, by rank, of the learners that finished exactly the committed steps.

        If the weights are compared `late`, a difference has already entered the updates.
        """
        if not reports:
            return Verdict()
        finished = next(iter(reports.values())).steps
        first = min(assignment.block.steps)
        verdict = Verdict(step=first + len(finished))
        if finished:
            self._usual_norm = finished[-1].usual_norm or self._usual_norm
        began_with = {report.first_checksum for report in reports.values()}
        if len(began_with) == 1:
            verdict.agreed[first] = began_with.pop()
        if not self._tolerated():  # otherwise it may be a lie
            verdict.agreed |= {first + i: one.checksum for i, one in enumerate(finished)}

        checksums = {rank: report.checksum for rank, report in reports.items()}
        if len(set(checksums.values())) == 1 < len({report.weights for report in reports.values()}):
            checksums = {rank: _as_number(report.weights) for rank, report in reports.items()}
        objection = self._credible([r.objection for r in reports.values() if r.objection])
        if objection is None:
            verdict.contradictory = any(report.objection for report in reports.values())
        elif objection.checksums:  # these include any learner that has died since
            checksums = dict(enumerate(objection.checksums))
        else:
            verdict.suspects = _suspects(assignment, len(finished), objection)

        stated = {assignment.nodes[rank]: value for rank, value in checksums.items() if value}
        if len(set(stated.values())) > 1:
            verdict.checksums = stated
            causes = [report.cause for report in reports.values() if report.cause]
            verdict.cause = causes[0] if len(causes) > self._tolerated() else ""
        elif len(set(stated.values())) == 1 < len(stated):
            verdict.agreed[verdict.step] = next(iter(stated.values()))
        self._resolver.note_agreed(verdict.agreed)
        if late and self._resolver.undecided():
            self._resolver.note_losses(_losses(assignment, reports))
        if late and verdict.checksums and finished and not finished[-1].checksum:
            self._late = self._late or (verdict, _losses(assignment, reports))
        return verdict

    def carry_out(self, verdict: Verdict) -> None:
        """Act on a verdict, once its block is committed and no other is running.

        Raises:
            QuorumError: The weights keep diverging, and no learner stands out.
        """
        if verdict.cause:
            raise QuorumError(verdict.cause)
        verdict, unchecked = self._late or (verdict, None)  # a queued block may have followed it
        self._late = None
        if verdict.checksums:
            self._resolver.resolve(verdict.step, verdict.checksums, unchecked)
            return
        self._resolver.name_dissenters()
        if verdict.contradictory:
            self._unchecked = verdict.step  # a robust rule withstands that learner meanwhile
        for suspect in verdict.suspects:
            self._recheck(suspect)

    def _credible(self, objections: Sequence[Objection]) -> Objection | None:
        """Return the objection that an honest learner has raised, if any is certain to be one."""
        counts = Counter(map(repr, objections))  # NaN is not equal to itself
        commonest = max(objections, key=lambda one: counts[repr(one)], default=None)
        return commonest if counts[repr(commonest)] > self._tolerated() else None

    def _recheck(self, suspect: Suspect) -> None:
        what = "is not finite" if math.isnan(suspect.norm) else f"has the norm {suspect.norm:.3g}"
        why = f"its loss or gradient in step {suspect.step} {what}, but not on another learner"
        self._learners.reproducer.add(
            FailedCall(
                method="gradient_norm",
                arguments=[suspect.batch],
                errors={suspect.node: why},
                give_up=partial(self._clear, suspect),
                suspicion=why,
                confirms=lambda norm: explains(norm, suspect.norm),
            )
        )

    def _clear(self, suspect: Suspect) -> None:
        self._cleared.append(suspect)
        self._journal.write(
            "reduce/rechecked", step=suspect.step, part=suspect.part, value=suspect.norm
        )


def _suspects(assignment: Assignment, finished: int, objection: Objection) -> list[Suspect]:
    prepared = assignment.prepared[finished]
    inputs = assignment.block.steps[prepared.step]
    gradients = [(inputs[position], norm) for position, norm in objection.norms]
    return [
        Suspect(assignment.nodes[c.ranks[0]], prepared.step, c.part, prepared.batches[c.part], norm)
        for c, norm in gradients
    ]


def _losses(assignment: Assignment, reports: Mapping[int, BlockReport]) -> Losses:
    finished = len(next(iter(reports.values())).steps)
    return {
        step: {
            part: (assignment.nodes[rank], reports[rank].steps[i].losses[name][0]["total"])
            for name, part, (rank, *_), *_ in inputs
            if rank in reports
        }
        for i, (step, inputs) in zip(range(finished), assignment.block.steps.items(), strict=False)
    }


def _as_number(digest: str) -> float:
    """Let a digest stand in for a checksum that was not taken, or has missed a difference."""
    return float(1 + zlib.crc32(digest.encode()))
