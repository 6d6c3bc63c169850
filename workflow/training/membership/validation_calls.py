"""Call the methods of learners that evaluate the model, which may take long or raise."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from workflow.errors import PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.membership.error_reproducer import ErrorReproducer, was_raised
from workflow.training.membership.learner_registry import LearnerRegistry
from workflow.training.membership.provisional import Provisional


class ValidationCalls:
    """Times validations, so that a learner which is busy with one does not count as frozen."""

    def __init__(
        self, driver: DriverContext, learners: LearnerRegistry, reproducer: ErrorReproducer
    ) -> None:
        self._executor = driver.executor
        self._dispatcher = driver.dispatcher
        self._learners = learners
        self._reproducer = reproducer

    def start(
        self,
        node: ActorHandle,
        method: str,
        arguments: Sequence[Any],
        *,
        kind: str,
        take: Callable[[Any], None],
        provisional: Provisional | None,
    ) -> ActorFuture:
        """Call a learner's method.

        Args:
            node: The learner.
            method: Name of the method.
            arguments: Its arguments.
            kind: Calls of one kind are expected to take about as long.
            take: Receives the result.
            provisional: Holds back the result, or the error, until the running block is confirmed.
        """
        call = self._executor.call(node, method, *arguments)
        sent_at = self._dispatcher.now()
        member = self._learners.members[node.name]

        def handle_error(error: Exception) -> None:
            if was_raised(error):
                self._reproducer.add_call(call, arguments, error)
            elif not isinstance(error, PayloadLost):  # lost samples cost only this pass
                self._learners.failed(node, error)

        deliver = provisional.guard(take) if provisional else take
        on_error = provisional.guard(handle_error) if provisional else handle_error

        def on_result(result: Any) -> None:
            began = max(sent_at, member.replied_at)
            member.took_s[kind] = self._dispatcher.now() - began
            deliver(result)

        slow_s = self._learners.time_allowed_s(member, kind)
        earlier_s = member.validation_limit_s if member.validation in self._dispatcher else 0.0
        member.validation = call
        member.validation_limit_s = earlier_s + slow_s
        return self._dispatcher.expect(
            call,
            on_result,
            on_error,
            self._learners.silent_s,
            slow_s=slow_s,
            once_begun=True,
            raised=on_error,
        )

    def expected_s(self) -> float | None:
        """Return how long pending validations should take: 0 without any, None if unknown."""
        members = self._learners.members.values()
        busy = [member for member in members if member.validation in self._dispatcher]
        if not all(member.took_s for member in busy):
            return None
        return max((max(member.took_s.values()) for member in busy), default=0.0)
