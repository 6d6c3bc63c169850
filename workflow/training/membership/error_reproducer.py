"""Find out whether a fault follows the learner or the data, by repeating the call on others.

A learner is at fault if more learners succeed than may be Byzantine. Otherwise an exception is the
user's and ends the run, and a suspect result counts. Training pauses meanwhile, so that all
learners have the same weights.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.errors import DeviceFailed, NodeLost, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.system.tracebacks import describe_error
from workflow.training.membership.learner_member import LearnerMember
from workflow.training.membership.learner_registry import LearnerRegistry

MAX_FAILURES = 3  # so many further learners may fail before an error counts as the data's


@dataclass(eq=False, kw_only=True)
class FailedCall:
    """A call that raised an exception, or gave a suspect result.

    Attributes:
        method: What to call on other learners, or "" if no call can repeat the work.
        arguments: The arguments of that call.
        payloads: The number of values that it returns after the first.
        errors: The exception's text, by the learners that raised one.
        give_up: Ends the run with the exception, or accepts the suspect result.
        suspicion: Says what is suspect about that result, or is empty for an exception.
        confirms: Returns whether another learner's result is the same.
        on_device: Whether a learner has lost its GPU context, and so may any other that tries.
        passed: The learners on which the call succeeded.
        failures: The number of other learners on which it failed.
        confirmed: Those that gave the suspect result too.
    """

    method: str
    arguments: Sequence[Any] = ()
    payloads: int = 0
    errors: dict[ActorHandle, str]
    give_up: Callable[[], None]
    suspicion: str = ""
    confirms: Callable[[Any], bool] = lambda result: False
    on_device: bool = False
    passed: list[ActorHandle] = field(default_factory=list)
    failures: int = 0
    confirmed: list[ActorHandle] = field(default_factory=list)


class ErrorReproducer:
    """Repeats the failed calls of a learner group, one at a time.

    Attributes:
        tolerated: Returns the number of learners that may be Byzantine.
    """

    def __init__(self, driver: DriverContext, learners: LearnerRegistry) -> None:
        self._driver = driver
        self._learners = learners
        self._undecided: deque[FailedCall] = deque()
        self._repetition: ActorFuture | None = None
        self._copying = False  # the last sound learner's state
        self._replaced_at: int | None = None  # the step at which the only learner was replaced
        self.tolerated: Callable[[], int] = lambda: 0

    def busy(self) -> bool:
        """Return whether the cause of an error is still unknown."""
        return bool(self._undecided)

    def add(self, failed: FailedCall) -> None:
        self._undecided.append(failed)

    def add_call(self, call: ActorFuture, arguments: Sequence[Any], error: Exception) -> None:
        """Add a call outside a block, given its arguments and its exception."""
        failed = FailedCall(
            method=call.method,
            arguments=arguments,
            payloads=len(call.payloads),
            errors={},
            give_up=partial(_raise, original(error)),
        )
        self._note_error(failed, call.node, error)
        self.add(failed)

    def turn(self) -> None:
        """Decide on errors or ask another learner. Call this while no block is in progress."""
        while (
            self._undecided
            and self._repetition not in self._driver.dispatcher
            and not self._copying
        ):
            failed = self._undecided[0]
            candidates = self._candidates(failed)
            tolerated = self.tolerated()
            outvoted = len(failed.passed) >= len(failed.errors) + len(failed.confirmed)
            if len(failed.passed) > tolerated:
                self._blame_learners(failed)
            elif failed.failures >= MAX_FAILURES + tolerated or len(failed.confirmed) > tolerated:
                self._give_up(failed)
            elif candidates:
                self._repeat_on(candidates[0], failed)
            elif failed.method and self._learners.expects_learner():
                return
            elif outvoted or self._first_fault_of_only_gpu(failed):
                self._blame_learners(failed)
            else:
                self._give_up(failed)

    def _learners_with_errors(self) -> set[ActorHandle]:
        return {node for failed in self._undecided for node in failed.errors}

    def _candidates(self, failed: FailedCall) -> list[LearnerMember]:
        """Return the learners that may try, first those on hosts without an error."""
        if not failed.method:
            return []
        with_errors = self._learners_with_errors()
        hosts = {node.host for node in with_errors}
        tried = with_errors.union(failed.passed, failed.confirmed)
        others = [member for member in self._learners.able() if member.node not in tried]
        return sorted(others, key=lambda m: (m.behind is not None, m.node.host in hosts))

    def _first_fault_of_only_gpu(self, failed: FailedCall) -> bool:
        """Return whether only a replacement can show that an error does not follow the data."""
        already_replaced = self._replaced_at == self._learners.steps
        if already_replaced or not failed.on_device or len(self._learners_with_errors()) > 1:
            return False
        self._replaced_at = self._learners.steps
        return True

    def _repeat_on(self, member: LearnerMember, failed: FailedCall) -> None:
        learners = self._learners
        last_copy = len(learners.able()) == 1 and learners.newest is None and not member.loading
        unsaved = learners.saved_step < learners.steps
        if failed.on_device and last_copy and unsaved:  # the call may break this GPU too
            self._copying = True
            learners.state(partial(self._on_state_copied, learners.steps))
            return
        node = member.node
        on_failure = partial(self._on_failure, failed, node)
        call = self._driver.executor.call(
            node, failed.method, *failed.arguments, payloads=failed.payloads
        )
        self._repetition = self._driver.dispatcher.expect(
            call,
            partial(self._on_result, failed, node),
            on_failure,
            within_s=self._driver.patience_s,
            slow_s=learners.time_allowed_s(member, failed.method),
            raised=on_failure,
        )

    def _on_result(self, failed: FailedCall, node: ActorHandle, result: Any) -> None:
        witnesses = failed.confirmed if failed.confirms(result) else failed.passed
        witnesses.append(node)

    def _on_state_copied(self, step: int, state: Any) -> None:
        self._copying = False
        if self._learners.able():  # otherwise this is the checkpoint's state
            self._learners.keep(step, state)

    def _on_failure(self, failed: FailedCall, node: ActorHandle, error: Exception) -> None:
        if isinstance(error, PayloadLost):  # with its machine, so the cause stays unknown
            self._undecided.remove(failed)
            for learner, why in failed.errors.items():
                self._learners.lose(learner, NodeLost(why))
            return
        failed.failures += 1
        if isinstance(error, NodeLost) and not was_raised(error):
            self._learners.lose(node, error)
        elif failed.suspicion:  # the suspect has computed this call without an exception
            self._learners.blame(node, f"it raised {describe_error(original(error))}"[:300])
        else:
            self._note_error(failed, node, error)

    def _note_error(self, failed: FailedCall, node: ActorHandle, error: Exception) -> None:
        failed.errors[node] = describe_error(original(error))
        if isinstance(error, DeviceFailed):
            failed.on_device = True
            self._learners.discard(node)

    def _blame_learners(self, failed: FailedCall) -> None:
        self._undecided.remove(failed)
        what = "an error that other learners did not have" if failed.passed else "a GPU error"
        for node, why in failed.errors.items():
            self._learners.blame(
                node, failed.suspicion or f"it raised {what}: {why.splitlines()[0]}"
            )

    def _give_up(self, failed: FailedCall) -> None:
        if failed.suspicion:
            self._undecided.remove(failed)
        else:
            self._undecided.clear()
        failed.give_up()


def was_raised(error: Exception) -> bool:
    """Return whether a call failed with an exception of a live actor, and not with a loss."""
    return isinstance(error, DeviceFailed) or not isinstance(error, NodeLost)


def original(error: Exception) -> Exception:
    """Return the exception that an actor raised, before any translation into DeviceFailed."""
    cause = error.__cause__
    if isinstance(error, DeviceFailed) and isinstance(cause, Exception):
        return cause
    return error


def _raise(error: Exception) -> None:
    raise error
