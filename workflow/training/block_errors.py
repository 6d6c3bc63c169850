"""Act on the exceptions that ranks raised in a block."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from workflow.averaging.blocks import Fault, FaultKind
from workflow.errors import BillowError, NodeLost, QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.system.device_errors import is_device_error
from workflow.training.group import RankGroup, Replies
from workflow.training.membership.error_reproducer import FailedCall, original, was_raised
from workflow.training.membership.learner_group import LearnerGroup

REPEATS = 2  # of a step whose aggregation or update raises, before the error is the user's


class BlockErrors:
    """Has a failed gradient tried on other learners, and any other work on the next group."""

    def __init__(self, driver: DriverContext, learners: LearnerGroup, group: RankGroup) -> None:
        self._driver = driver
        self._learners = learners
        self._group = group
        self._raising: ActorFuture | None = None
        self._repeats = 0
        self._failed_step = 0  # which may lie ahead, after all learners were lost
        self._replaced: dict[str, str] = {}  # their errors, until the step succeeds without them

    def busy(self) -> bool:
        """Return whether training must wait for a decision, or for another learner to try."""
        if self._raising in self._driver.dispatcher or self._learners.reproducer.busy():
            return True
        if not self._replaced:
            return False
        all_have_raised = self._replaced.keys() >= set(self._learners.in_step())
        return all_have_raised and self._learners.expects_learner()

    def note_progress(self, steps: int) -> None:
        """Name the ranks whose error did not recur on the others, now that `steps` are done."""
        if steps <= self._failed_step:
            return
        for name, why in self._replaced.items():
            self._learners.add_suspect(
                name, f"it raised an error that other ranks did not have: {why}"
            )
        self._repeats = 0
        self._replaced = {}

    def handle(self, replies: Replies, batches: Mapping[int, Any], step: int) -> bool:
        """Return whether any rank raised. `batches` are those of failed gradients, by rank."""
        errors = {rank: fault for rank, fault in replies.faults.items() if fault.is_error()}
        for rank, fault in errors.items():
            if fault.spoils_state():
                self._learners.discard(replies.nodes[rank])
        raised = {replies.nodes[rank] for rank in errors}
        others_left = any(member.node not in raised for member in self._learners.able())
        others_left |= len(raised) == 1 and self._learners.expects_learner()
        if errors.keys() - batches.keys():  # in the aggregation or the update
            self._repeats += 1
            self._failed_step = step
        for rank, fault in errors.items():
            node = replies.nodes[rank]
            if rank in batches:
                self._reproduce(node, fault, "try_gradient", batches[rank])
            elif not others_left or self._repeats > REPEATS:
                self._reproduce(node, fault, "")
            elif fault.kind is FaultKind.UPDATE_ERROR and _overtaken(replies, rank):
                self._learners.blame(node, f"it alone could not apply an update: {fault.why}")
            else:
                self._replaced[node.name] = fault.why
                self._group.lose(node, NodeLost(f"{node.name}: {fault.why}"))
        return bool(errors)

    def _reproduce(self, node: ActorHandle, fault: Fault, method: str, *arguments: Any) -> None:
        self._learners.reproducer.add(
            FailedCall(
                method=method,
                arguments=arguments,
                errors={node: fault.why},
                give_up=partial(self._reraise, node, fault.why),
                on_device=node.kind == "learner" and is_device_error(fault.why),
            )
        )

    def _reraise(self, node: ActorHandle, why: str) -> None:
        def failed(error: BillowError) -> None:
            if was_raised(error):
                raise original(error)
            raise QuorumError(f"Training cannot go on after this error in {node.name}: {why}")

        call = self._driver.executor.call(node, "reraise")
        self._raising = self._driver.dispatcher.expect(
            call, lambda _: None, failed, within_s=self._driver.patience_s
        )


def _overtaken(replies: Replies, rank: int) -> bool:
    """Return whether another learner finished the step in which a rank failed."""
    own_steps = len(replies.results[rank].steps)
    return any(
        replies.nodes[other].kind == "learner" and len(report.steps) > own_steps
        for other, report in replies.results.items()
    )
