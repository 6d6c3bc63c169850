"""Give a new or lagging learner the current weights and optimizer state, between two blocks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from workflow.errors import BillowError, ConsequentLoss, PayloadLost
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import RefList
from workflow.training.membership.error_reproducer import was_raised
from workflow.training.membership.learner_member import LearnerMember, StateSource
from workflow.training.membership.learner_registry import LearnerRegistry
from workflow.training.membership.weight_agreement import DigestCheck, WeightAgreement


class StateTransfer:
    """Copies state from a peer that agrees with the majority, or else from the checkpoint.

    Args:
        driver: The run's shared services.
        learners: The group.
        agreement: Knows the majority's weights.
        join: Receives a learner that has loaded a state, and the digest of its weights.
        report_rewound: Receives the name of a learner that finds the latest steps lost.

    Attributes:
        waiting: The learners that wait for `release`, or None if copies may start at once.
    """

    def __init__(
        self,
        driver: DriverContext,
        learners: LearnerRegistry,
        agreement: WeightAgreement,
        *,
        join: Callable[[LearnerMember, str], None],
        report_rewound: Callable[[str], None],
    ) -> None:
        self._executor = driver.executor
        self._dispatcher = driver.dispatcher
        self._learners = learners
        self._agreement = agreement
        self._join = join
        self._report_rewound = report_rewound
        self.waiting: list[LearnerMember] | None = None

    def hold(self) -> None:
        """Start no copy until `release`."""
        if self.waiting is None:
            self.waiting = []

    def release(self) -> None:
        waiting = self.waiting or []
        self.waiting = None
        for member in waiting:
            if self._is_current(member):
                self._copy_to(member)

    def request(self, member: LearnerMember) -> None:
        """Give a learner the current state, now or on `release`."""
        if self.waiting is None:
            self._copy_to(member)
        else:
            self.waiting.append(member)

    def rewind(self) -> None:
        """Load the newest checkpoint into all active learners."""
        self._agreement.forget_all()
        for member in self._learners.able():
            call = self._executor.call(member.node, "load_state", self._learners.saved_state)
            failed = on_actor_lost(partial(self._learners.lose, member.node))
            self._dispatcher.expect(
                call,
                partial(self._on_loaded, member),
                failed,
                self._learners.first_call_s,
                once_begun=True,
            )

    def _copy_to(self, member: LearnerMember) -> None:
        if member.discarded or member.name in self._learners.aside:
            member.deactivate()
            return
        source = self._learners.source(but=member)
        check = DigestCheck(partial(self._on_copied, member, source))
        if source is None:
            state = self._fall_back_to_checkpoint(member)
            check.set_expected("")
        else:
            state = self._executor.call(source.node, "state").reference
            self._agreement.request_digest(check.set_expected)

        member.begin_load(StateSource.CHECKPOINT if source is None else StateSource.PEER)
        failed = partial(self._on_copy_failed, member, source, state)
        member.behind = self._dispatcher.expect(
            self._executor.call(member.node, "load_state", state),
            check.set_actual,
            failed,
            self._learners.silent_s,
            slow_s=0.0 if source is None else self._busy_limit_s(source),
            raised=failed,
        )
        newest = self._learners.newest
        if source is None and newest is not None:
            shards = RefList(newest.shares)
            call = self._executor.call(member.node, "take_weights", newest.step, shards)
            lost = partial(self._on_shards_failed, member)
            self._dispatcher.expect(call, lambda _: None, lost, self._learners.first_call_s)

    def _fall_back_to_checkpoint(self, member: LearnerMember) -> Any:
        """Return the checkpoint's state, since no trusted learner has the current weights.

        Later steps must be repeated, unless the optimizer's shards still hold the weights.
        """
        self._agreement.forget_all()
        self._learners.doubted.clear()
        why = "no trusted learner can confirm its weights"
        for other in self._learners.able():
            if other is not member:
                self._learners.lose(other.node, ConsequentLoss(why))
        if self._learners.newest is None:
            self._report_rewound(member.name)
        return self._learners.saved_state

    def _busy_limit_s(self, source: LearnerMember) -> float:
        """Return how long a learner may take to get to its next call."""
        warming_up = source.behind is not None and not (source.warm or source.loading)
        if warming_up:
            return self._learners.first_call_s
        return source.validation_limit_s if source.validation in self._dispatcher else 0.0

    def _on_copied(
        self, member: LearnerMember, source: LearnerMember | None, matches: bool, digest: str
    ) -> None:
        if not self._is_current(member):
            return
        if source is None or matches:
            self._on_loaded(member, digest)
        else:
            self._agreement.doubt(source.name)
            self._copy_to(member)

    def _on_loaded(self, member: LearnerMember, digest: str) -> None:
        if member.loading:
            member.end_load()
        self._learners.digest = digest
        self._join(member, digest)

    def _on_copy_failed(
        self, member: LearnerMember, source: LearnerMember | None, state: Any, error: Exception
    ) -> None:
        """Find out whether the source or the receiver of a state has failed."""
        if source is not None and self._is_current(member):
            member.deactivate()
            if isinstance(error, PayloadLost) and not self._is_current(source):
                self.request(member)
                return
            if was_raised(error) and self._holds_error(state):
                self._learners.failed(source.node, error)
                self.request(member)
                return
        self._learners.failed(member.node, error)

    def _on_shards_failed(self, member: LearnerMember, error: BillowError) -> None:
        if isinstance(error, PayloadLost):
            self._learners.newest = None
            self._report_rewound(member.name)
        else:
            self._learners.lose(member.node, error)

    def _holds_error(self, reference: Any) -> bool:
        """Return whether the call that should have made an object has failed."""
        try:
            self._executor.fetch(reference)
        except Exception:
            return True
        return False

    def _is_current(self, member: LearnerMember) -> bool:
        return self._learners.members.get(member.name) is member
