"""Learner membership: start learners, keep them in sync and replace those that fail.

All learners hold bitwise equal weights. They are initialised from the same seed and apply the same
updates in the same order. A replacement, or a learner that missed a step, copies a peer's weights
and optimizer state between two blocks.

A learner whose faults keep returning is not started again on the same GPU or host. If there is no
other place for it, the run goes on without it.

    learner_registry.py    the members, and the state that outlives them
    weight_agreement.py    which weights the majority has
    state_transfer.py      copying them to a learner
    validation_calls.py    calls that evaluate the model
    divergence.py          whose weights are right if they differ
    error_reproducer.py    whether an exception or a suspect gradient is a learner's fault
    fault_record.py        whether a learner's faults keep returning
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Set
from functools import partial
from typing import Any

from workflow.errors import (
    BillowError,
    ConfigError,
    ConsequentLoss,
    DeliberateLoss,
    DeviceFailed,
    PayloadLost,
    QuorumError,
    StartRefused,
)
from workflow.runtime.dispatcher import UNLIMITED, DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, ProcessInfo, RefList
from workflow.training.membership.error_reproducer import ErrorReproducer
from workflow.training.membership.fault_record import LIMIT, LOSS, PROVEN, FaultRecord
from workflow.training.membership.learner_member import LearnerMember as LearnerMember
from workflow.training.membership.learner_registry import LearnerRegistry
from workflow.training.membership.provisional import Provisional
from workflow.training.membership.state_transfer import StateTransfer
from workflow.training.membership.validation_calls import ValidationCalls
from workflow.training.membership.weight_agreement import Shortcut, WeightAgreement, no_majority

log = logging.getLogger(__name__)

LATE_START = 10  # times `silent_s` after the first learner, training begins without the last


class LearnerGroup(LearnerRegistry):
    """Starts, synchronises and replaces learners.

    Args:
        driver: The run's shared services.
        start: Starts the learner with a given name.
        names: The learners to start.
        silent_s: How long a learner may leave a call unanswered.
        compare_weights: Turn this off where voting already compares them.
        local: Whether they share the driver's machine, so that their results need no copy there.
        least: The number of learners that training needs; by default all.

    Attributes:
        wanted: The number of learners that the config or `billow scale` asks for.
        slots: The first learners' names, which name a step's gradients whoever computes them.
        initial_state: Refers to the state before the first step, once training has begun.
        example: Refers to a micro-batch on which new learners warm up.
        example_works: Whether that has been trained on.
        suspects: Receives the reason for each actor that is named as faulty.
        excluded: The learners that the run goes on without, with the reasons.
        reproducer: Decides whether an exception is a learner's fault.
        provisional: Is set while validations are being queued behind the running block.
        on_rewound: Is called when the weights are the checkpoint's again.
    """

    def __init__(
        self,
        driver: DriverContext,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        names: list[str],
        silent_s: float,
        compare_weights: bool = True,
        local: bool = False,
        least: int | None = None,
    ) -> None:
        super().__init__(silent_s)
        self.wanted = len(names)
        self.slots = sorted(names)
        self.initial_state: Any = None
        self.example: Any = None
        self.example_works = False
        self.suspects: dict[str, str] = {}
        self.excluded: dict[str, str] = {}
        self.reproducer = ErrorReproducer(driver, self)
        self.provisional: Provisional | None = None
        self.on_rewound: Callable[[], None] = lambda: None

        self._driver = driver
        self._executor = driver.executor
        self._dispatcher = driver.dispatcher
        self._journal = driver.journal
        self._start = start
        self._compare_weights = compare_weights
        self._local = local
        self._least = len(names) if least is None else least

        self._agreement = WeightAgreement(driver, self)
        self._transfer = StateTransfer(
            driver, self, self._agreement, join=self._join, report_rewound=self._report_rewound
        )
        self._validations = ValidationCalls(driver, self, self.reproducer)
        self._faults = FaultRecord(driver.dispatcher.now)

        self._starts: dict[str, ActorFuture] = {}
        self._refused: dict[ActorHandle, str] = {}  # could not start, while no other has started
        self._first_start_at: float | None = None
        self._first_warm_at: float | None = None
        self._resumed_state: Any = None  # a reference
        self._initial_state_requested = False
        self._closing = False
        self._unreplaced: list[tuple[str, object]] = []  # (name, reason), if lost after `close`
        for name in names:
            self._spawn(name)

    # ------------------------------------------------------------ before the first step

    def go_on(self, step: int, state: Any) -> None:
        """Resume from a reference to a checkpoint's state. Call this before `begin`."""
        self.steps = step
        self._resumed_state = state

    def prepared(self) -> bool:
        """Return False while a resumed run has yet to send its checkpoint to the learners."""
        return self._resumed_state is None or self.initial_state is not None

    def begin(self) -> bool:
        """Return whether training can start. Fetches the initial state once all are up."""
        if self.initial_state is not None:
            return bool(self.able())
        if self._enough_started() and not self._initial_state_requested:
            self._initial_state_requested = True
            node = self.able()[0].node
            call = self._executor.call(node, "state")
            failed = partial(self._on_initial_state_failed, node)
            self._dispatcher.expect(
                call, partial(self._on_initial_state, call), failed, self.first_call_s
            )
        return False

    def warm_up(self) -> bool:
        """Have the first learners compute a gradient of `example`; return whether to go on.

        Once one has finished, the others have the run's patience. Those that are later rejoin.
        """
        cold = [member for member in self.able() if not member.warm]
        if not cold:
            return True
        for member in cold:
            if member.behind is None:
                self._warm_up(member)
        if self._first_warm_at is None:
            return False
        return self._dispatcher.now() - self._first_warm_at > self._driver.patience_s

    def _enough_started(self) -> bool:
        if self._first_start_at is None or not self.able():
            return False
        overdue = self._dispatcher.now() - self._first_start_at > LATE_START * self.silent_s
        if overdue and len(self.able()) >= self._least:
            return True
        return not any(member.starting for member in self.members.values())

    def _on_initial_state(self, call: ActorFuture, state: Any) -> None:
        # On the driver's machine, it outlives all learners.
        self.initial_state = call.reference if self._local else self._executor.keep(state)
        self.saved_step = self.steps
        self.saved_state = self._resumed_state or self.initial_state
        self._load_first_state()

    def _load_first_state(self) -> None:
        if self._resumed_state:
            self.rewind()

    def _on_initial_state_failed(self, node: ActorHandle, error: BillowError) -> None:
        self._initial_state_requested = False
        self.lose(node, error)

    # ------------------------------------------------------------ around a block

    def call(self, name: str, method: str, *arguments: Any, payloads: int = 0) -> ActorFuture:
        """Call a method of the learner with this name; see `Executor.call`."""
        return self._executor.call(self.members[name].node, method, *arguments, payloads=payloads)

    def hold(self) -> None:
        """Keep learners from copying a peer's weights while a block may change them."""
        self._transfer.hold()

    def release(self) -> None:
        """Let the learners join that have waited since `hold`."""
        self._transfer.release()

    def steady(self) -> bool:
        """Return whether no learner waits for the end of a block, or is left out."""
        return not (self._transfer.waiting or self.aside or self._closing)

    def loading(self) -> bool:
        """Return whether a learner is copying a peer's state. It would miss any new step."""
        return any(member.loading for member in self.members.values())

    def expects_learner(self) -> bool:
        if self._closing:
            return False
        earliest = self._dispatcher.now() - self.first_call_s
        members = self.members.values()
        starting = any(member.starting and member.created_at > earliest for member in members)
        catching_up = any(member.behind for member in members)  # these calls have deadlines
        return starting or catching_up or bool(self._transfer.waiting)

    def available(self) -> int:
        """Return the number of learners that train, or that can be expected to do so soon."""
        members = [member for member in self.members.values() if member.name not in self.aside]
        starting = [member for member in members if member.starting]
        if starting and not self._executor.is_too_small():
            earliest = self._dispatcher.now() - LATE_START * self.silent_s
            starting = [member for member in starting if member.created_at < earliest]
        return len(members) - len(starting)

    def note_reply(self, node: ActorHandle) -> None:
        """Record that an actor has answered a call to all ranks."""
        member = self.member_of(node)
        if member is not None:
            member.replied_at = self._dispatcher.now()

    def advance(self, steps: int, digests: Mapping[str, str]) -> None:
        """Record that some learners took steps, given their weights' digests. Others rejoin.

        The digests are all "" if the weights were not hashed.

        Raises:
            QuorumError: The weights differ and there is no majority.
        """
        self.steps += steps
        self.invalidate(self.members.keys() - digests)
        if not digests:
            return
        self.digest, count = Counter(digests.values()).most_common(1)[0]
        self._agreement.record(digests)
        if count == len(digests) or not self._compare_weights:
            return
        if 2 * count <= len(digests):
            self._journal.write("learner/diverged", step=self.steps - 1, why="no majority")
            raise no_majority(self.steps - 1, sorted(digests))
        step = self.steps - 1
        diverged = [name for name, digest in digests.items() if digest != self.digest]
        for name in diverged:
            self.replace_diverged(name, step, "its weights diverged from those of the majority")

    def watch(self) -> None:
        """Reproduce any errors."""
        block_is_running = self._transfer.waiting is not None
        if not block_is_running:
            self.reproducer.turn()

    # ------------------------------------------------------------ the weights

    def agreed(
        self,
        take: Callable[[str], None],
        each: Callable[[str, str], None] | None = None,
        shortcut: Shortcut | None = None,
    ) -> None:
        """See `WeightAgreement.request_digest`."""
        self._agreement.request_digest(take, each, shortcut)

    def state(self, take: Callable[[Any], None]) -> None:
        self._agreement.request_state(take)

    def doubt(self, name: str) -> None:
        """Stop using a learner as a source of state."""
        self._agreement.doubt(name)

    def rewind(self) -> None:
        """Roll all learners back to the newest checkpoint."""
        self._transfer.rewind()

    def return_to_saved_state(self) -> None:
        """Give up the weights of all learners. Call this during `hold`."""
        self._agreement.forget_all()
        self.invalidate(self.members.keys())

    def renew(self, why: str) -> None:
        """Replace the processes of all learners, without blame. They load `saved_state`."""
        self._agreement.forget_all()
        for member in [*self.members.values()]:
            if not member.starting:
                loss = DeliberateLoss(f"all learners get new processes, because {why}")
                self._replace(member.node, loss, points=0)

    def invalidate(self, names: Set[str]) -> None:
        """Have learners copy a peer's state, as soon as they respond, before they train again."""
        outdated = [member for member in self.able() if member.name in names]
        for member in outdated:
            member.invalidate()
            if member.behind is None:
                self._rejoin(member)

    def _report_rewound(self, name: str) -> None:
        self._journal.write(
            "learner/rewound", learner=name, step=self.saved_step, was=self.steps, repeated=True
        )
        self.on_rewound()

    # ------------------------------------------------------------ validation

    def evaluators(self) -> list[ActorHandle]:
        """Return the learners that can `validate` now: those in sync, or else a late one."""
        able = self.able()
        in_sync = [member.node for member in able if member.behind is None]
        if in_sync or self.loading():
            return in_sync
        return [member.node for member in able[:1]]

    def validate(
        self,
        node: ActorHandle,
        method: str,
        *arguments: Any,
        kind: str = "",
        take: Callable[[Any], None] = lambda result: None,
    ) -> ActorFuture:
        """See `ValidationCalls.start`. By default, `kind` is the method."""
        return self._validations.start(
            node, method, arguments, kind=kind or method, take=take, provisional=self.provisional
        )

    def validation_s(self) -> float | None:
        """See `ValidationCalls.expected_s`."""
        return self._validations.expected_s()

    # ------------------------------------------------------------ leaving

    def resize(self, count: int) -> bool:
        """Start or remove the highest-numbered learners. Call this between steps.

        Returns:
            False if learners must first finish their calls; start no step, and call this again.
        """
        names = dict.fromkeys(f"learner-{i}" for i in range(count))
        leaving = [member for name, member in self.members.items() if name not in names]
        if leaving and self.initial_state is not None:
            source = self.source()
            any_behind = any(member.behind for member in self.able())
            if any_behind or source is None or source.name not in names:
                return True  # their weights may still be needed, so train on for now
        if self._dispatcher.waits_for([member.node for member in leaving if not member.starting]):
            return False
        for member in leaving:
            del self.members[member.name]
            self._agreement.forget(member.name)
            self._dispatcher.forget(self._starts.pop(member.name))
            self._executor.kill(member.node)
            self._journal.write("learner/leave", learner=member.name, step=self.steps)
        for name in names:
            if name not in self.members and name not in self.excluded:
                self._spawn(name)
        return True

    def wait_for(self, name: str) -> None:
        """Mark a late learner as stale until it has finished its pending calls."""
        member = self.members.get(name)
        if member is None or member.behind is not None:
            return
        member.behind = self._dispatcher.expect(
            self._executor.call(member.node, "digest"),
            lambda _: self._on_caught_up(member),
            partial(self.lose, member.node),
            self.silent_s,
            raised=partial(self.failed, member.node),
        )

    def note_late(self, name: str) -> None:
        """Count it as a fault if this late learner turns out to be alive and not validating."""
        member = self.members.get(name)
        if member is not None:
            member.late = member.validation not in self._dispatcher

    def set_aside(self, reasons: Mapping[str, str]) -> None:
        """Keep exactly these learners out of training, without blame. Call this between blocks."""
        before = self.aside.keys()
        self.aside = dict(reasons)
        returning = [m for m in self.members.values() if m.name in before and m.name not in reasons]
        for member in returning:
            if not (member.starting or member.active or member.behind):
                self._rejoin(member)
        for name in sorted(reasons.keys() - before):
            self.members[name].invalidate()
            self._journal.write("learner/aside", learner=name, why=reasons[name], step=self.steps)
            log.warning("%s is left out for now, because %s", name, reasons[name])

    def close(self) -> None:
        """Stop replacing learners, and check that the remaining ones respond in time."""
        self._closing = True
        for member in self.able():
            self.wait_for(member.name)

    def reopen(self) -> None:
        """Undo `close`, and replace the learners that were lost since."""
        lost = self._unreplaced
        self._unreplaced = []
        self._closing = False
        for name, why in lost:
            self._restart(name, why)

    # ------------------------------------------------------------ faults

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        if isinstance(error, DeviceFailed):
            member = self.member_of(node)
            if member is not None and not member.discarded:  # otherwise `reproducer` decides
                self.blame(node, f"its GPU raised an error: {error}")
        else:
            self._replace(node, error, points=0 if isinstance(error, DeliberateLoss) else LOSS)

    def failed(self, node: ActorHandle, error: Exception) -> None:
        if isinstance(error, BillowError):
            self.lose(node, error)
        elif any(member.node is not node for member in self.able()):
            self.blame(node, f"it raised {type(error).__name__}: {error}"[:300])
        else:
            raise error

    def blame(self, node: ActorHandle, why: str, *, whole_host: bool = False) -> None:
        if self.member_of(node) is not None:
            self.add_suspect(node.name, why)
            self._replace(node, why, points=PROVEN, whole_host=whole_host)

    def add_suspect(self, name: str, why: str) -> None:
        """List an actor among the run's suspects."""
        self.suspects[name] = why
        self._journal.write("learner/faulty", learner=name, why=why, step=self.steps)

    def replace_diverged(self, name: str, step: int, why: str) -> None:
        """Replace a learner that computed something else than the majority."""
        self._journal.write("learner/diverged", learner=name, step=step, why=why)
        self._agreement.forget(name)
        member = self.members.get(name)
        if member is not None and member.active:
            self.add_suspect(name, why)
            self._replace(member.node, ConsequentLoss(why), points=PROVEN)

    def _replace(
        self, node: ActorHandle, why: object, *, points: int, whole_host: bool = False
    ) -> None:
        """Kill a learner, add points to its `FaultRecord`, and restart or exclude it."""
        member = self.member_of(node)
        if member is None:
            return
        del self.members[node.name]
        self._dispatcher.forget(member.behind)
        self._driver.lost(node, why, counts=False, step=self.steps)
        if self._closing:
            self._unreplaced.append((node.name, why))
            return
        self._faults.add(node.name, points)
        dispensable = len(self.members) >= self._least
        keeps_failing = points >= LIMIT or self._faults.stands_out(node.name, self.members)
        if keeps_failing and (dispensable or points > LOSS):
            self._exclude(node, str(why), whole_host=whole_host, dispensable=dispensable)
        if node.name not in self.excluded:
            self._restart(node.name, why)

    def _exclude(self, node: ActorHandle, why: str, *, whole_host: bool, dispensable: bool) -> None:
        """Go on without a learner's hardware, and without the learner if it fits nowhere else."""
        exclusion = self._executor.exclude(node, whole_host=whole_host)
        if not (exclusion.room or dispensable):
            if exclusion.hardware:
                raise QuorumError(
                    f"{node.name} keeps failing on {exclusion.hardware}, and training needs at "
                    f"least {self._least} learners. Resume on other hardware. Last failure: {why}"
                )
            return
        self._faults.forget(node.name)
        self.suspects[node.name] = why
        given_up = [exclusion.hardware] if exclusion.hardware else []
        if not exclusion.room:
            self.excluded[node.name] = why
            self.aside.pop(node.name, None)
            given_up.append(node.name)
        without = " and ".join(given_up)
        log.warning("%s keeps failing, so the run goes on without %s: %s", node.name, without, why)
        self._journal.write(
            "learner/excluded",
            learner=node.name,
            hardware=exclusion.hardware,
            replaced=exclusion.room,
            why=why,
            step=self.steps,
        )

    # ------------------------------------------------------------ joining

    def _restart(self, name: str, why: object) -> None:
        self._driver.restarts.note(name, why)
        self._spawn(name)

    def _spawn(self, name: str) -> None:
        node, call = self._start(name)
        member = LearnerMember(name, node, created_at=self._dispatcher.now())
        self.members[name] = member
        self._starts[name] = call
        failed = partial(self._on_start_failed, node)
        self._dispatcher.expect(call, partial(self._on_started, member), failed, UNLIMITED)

    def _on_start_failed(self, node: ActorHandle, error: BillowError) -> None:
        """A refusal is the user's error if no learner can start, and otherwise the hardware's."""
        if not isinstance(error, StartRefused):
            self.lose(node, error)
            return
        self._refused[node] = str(error)
        if self._first_start_at is not None:
            self._exclude_refused()
        elif len(self._refused) == len(self.members):
            raise ConfigError(str(error))

    def _exclude_refused(self) -> None:
        refused = self._refused
        self._refused = {}
        for node, why in refused.items():
            self._replace(node, why, points=LIMIT)

    def _on_started(self, member: LearnerMember, about: ProcessInfo) -> None:
        member.note_started()
        self._driver.started(member.node, about, joins=False)
        member.address = about.address
        if self._first_start_at is None:
            self._first_start_at = self._dispatcher.now()
            self._exclude_refused()
        if self.initial_state is None:  # the seed has given it the same weights as all others
            self._join(member, "")
        elif self.example is None:
            self._rejoin(member)
        else:
            self._warm_up(member)

    def _warm_up(self, member: LearnerMember) -> None:
        call = self._executor.call(member.node, "warm_up", RefList([self.example]))
        member.behind = self._dispatcher.expect(
            call,
            lambda _: self._on_warmed_up(member),
            partial(self._on_warm_up_failed, member, call),
            self.silent_s,
            slow_s=self.first_call_s,
        )

    def _on_warmed_up(self, member: LearnerMember) -> None:
        member.warm = True
        if self._first_warm_at is None:
            self._first_warm_at = self._dispatcher.now()
        self._on_caught_up(member)

    def _on_warm_up_failed(
        self, member: LearnerMember, call: ActorFuture, error: BillowError
    ) -> None:
        if isinstance(error, PayloadLost):  # the example is gone, so it warms up in a block
            self._on_warmed_up(member)
        elif isinstance(error, DeviceFailed) and not self.example_works:
            member.behind = None
            self.reproducer.add_call(call, [self.example], error)
        else:
            self.lose(member.node, error)

    def _on_caught_up(self, member: LearnerMember) -> None:
        member.behind = None
        if member.late:
            member.late = False
            self._faults.add(member.name, LOSS)
            if self._faults.stands_out(member.name, self.members):
                self.blame(member.node, "its peers keep timing out while they wait for it")
                return
        if not member.active:
            self._rejoin(member)

    def _rejoin(self, member: LearnerMember) -> None:
        self._transfer.request(member)

    def _join(self, member: LearnerMember, digest: str) -> None:
        if member.name in self.aside:
            member.invalidate()
        else:
            member.activate()
        self._journal.write(
            "learner/join",
            learner=member.name,
            pid=member.node.pid,
            host=member.node.host,
            step=self.steps,
            digest=digest,
        )
