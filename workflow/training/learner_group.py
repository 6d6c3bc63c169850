"""Learner membership: start learners, keep them in sync and replace those that fail.

All learners hold bitwise equal weights. They are initialised from the same seed and apply the same
updates in the same order. A replacement, or a learner that missed a step, copies a peer's weights
and optimizer state between two blocks.

A learner whose faults keep returning is not started again on the same GPU or host. If there is no
other place for it, the run goes on without it.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import Any

from workflow.diagnosis.collector import DELIBERATE
from workflow.digests import digest_of_weights
from workflow.errors import (
    BillowError,
    ConfigError,
    DeviceFailed,
    PayloadLost,
    QuorumError,
    StartRefused,
)
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList
from workflow.training.fault_record import LIMIT, LOSS, PROVEN, FaultRecord
from workflow.training.learner_member import LearnerMember as LearnerMember
from workflow.training.provisional import Provisional
from workflow.training.retrial import Retrial, was_raised

log = logging.getLogger(__name__)

WARM_UP = 30  # times `silent_s`, for a learner's first pass of each kind, which may compile
LATE_START = 10  # times `silent_s` after the first learner, training begins without the last
SLOWER = 4  # times its last duration, for a later validation


@dataclass(frozen=True, kw_only=True)
class WeightShards:
    """The weights after a step, if the optimizer is sharded."""

    step: int
    shares: Sequence[Any]  # object references


class LearnerGroup:
    """Starts, synchronises and replaces learners.

    Attributes:
        suspects: Receives the reason for each actor that is named as faulty.
        excluded: The learners that the run goes on without, with the reasons.
        aside: Those that only wait outside the group, with the reasons.
        retrial: Decides whether an exception is a learner's fault.
        provisional: Is set while validations are being queued behind the running block.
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
        """Start the learners. Turn `compare_weights` off where voting already compares them.

        With `local`, they share the driver's machine, so their results need no copy there. Training
        needs `least` of them; by default all.
        """
        self._compare_weights, self._local = compare_weights, local
        self._host, self._inbox, self._journal = driver.host, driver.inbox, driver.journal
        self._restarts, self._start, self._silent_s = driver.restarts, start, silent_s
        self.initial_state: Any = None  # reference to the state before the first step
        self._saved: tuple[int, Any] = (0, None)  # (step, reference) of the newest checkpoint
        self._resumed: Any = None  # reference to the state to resume from
        self.newest: WeightShards | None = None  # these outlive the learners
        self.example: Any = None  # reference to a micro-batch, on which new learners warm up
        self.example_works = False  # it has been trained on
        self.digest = ""  # of the current weights, if known
        self.members: dict[str, LearnerMember] = {}
        self._doubted: set[str] = set()  # learners no longer used as a source of state
        # Last applied update and resulting weight digest by learner, including dead learners.
        self._said: dict[str, tuple[int, str]] = {}
        self._closing = self._asked = False  # _asked: the initial state was requested
        self._unreplaced: list[tuple[str, str]] = []  # (name, reason) of those lost after `close`
        self.steps = 0  # applied so far
        self._held: list[LearnerMember] | None = None  # replacements that wait for `release`
        self.slots = sorted(names)  # these name a step's gradients, whoever computes them
        self._starts: dict[str, ActorFuture] = {}
        self.on_rewound: Callable[[], None] = lambda: None  # the weights are the checkpoint's again
        self._least = len(names) if least is None else least
        self._record = FaultRecord(driver.inbox.now)
        self._refused: dict[ActorHandle, str] = {}  # could not start, while no other has started
        self._first_start_at: float | None = None
        self._first_warm_at: float | None = None
        self._patience_s = driver.patience_s
        self.suspects: dict[str, str] = {}
        self.excluded: dict[str, str] = {}
        self.aside: dict[str, str] = {}
        self.retrial = Retrial(driver, self)
        self.provisional: Provisional | None = None
        for name in names:
            self._spawn(name)

    def resize(self, count: int) -> bool:
        """Start or remove the highest-numbered learners. Call this between steps.

        Returns:
            False if learners must first finish their calls; start no step, and call this again.
        """
        names = dict.fromkeys(f"learner-{i}" for i in range(count))
        leaving = [member for name, member in self.members.items() if name not in names]
        if leaving and self.initial_state is not None:
            source, late = self.source(), any(m.behind for m in self.able())
            if late or source is None or source.name not in names:
                return True  # their weights may still be needed, so train on for now
        if self._inbox.waits_for([member.node for member in leaving if not member.starting]):
            return False
        for member in leaving:
            del self.members[member.name]
            self._said.pop(member.name, None)
            self._inbox.forget(self._starts.pop(member.name))
            self._host.kill(member.node)
            self._journal.write("learner/leave", learner=member.name, step=self.steps)
        for name in names:
            if name not in self.members and name not in self.excluded:
                self._spawn(name)
        return True

    def able(self) -> list[LearnerMember]:
        """Return the active learners, with those in sync first."""
        active = [m for m in self.members.values() if m.active]
        return sorted(active, key=lambda m: (m.behind is not None, m.name))

    def in_step(self) -> list[str]:
        """Return the names of the learners that are in sync and can take a micro-batch."""
        return [m.name for m in self.able() if m.behind is None]

    def begin(self) -> bool:
        """Return whether training can start. Fetches the initial state once all are up."""
        if self.initial_state is not None:
            return bool(self.able())
        if self._enough_started() and not self._asked:
            self._asked, node = True, self.able()[0].node
            call = self._host.call(node, "state")
            self._inbox.expect(call, partial(self._received, call), partial(self._not_begun, node))
        return False

    def _enough_started(self) -> bool:
        if self._first_start_at is None or not self.able():
            return False
        overdue = self._inbox.now() - self._first_start_at > LATE_START * self._silent_s
        if overdue and len(self.able()) >= self._least:
            return True
        return not any(member.starting for member in self.members.values())

    def warm_up(self) -> bool:
        """Have the first learners compute a gradient of `example`; return whether to go on.

        Once one has finished, the others have the run's patience. Those that are later rejoin.
        """
        cold = [member for member in self.able() if not member.warm]
        for member in cold:
            if member.behind is None:
                self._warm_up(member)
        first = self._first_warm_at
        return not cold or (first is not None and self._inbox.now() - first > self._patience_s)

    def expects_learner(self) -> bool:
        """Return whether a learner is starting or catching up, within the time allowed for that."""
        earliest = self._inbox.now() - WARM_UP * self._silent_s
        members = self.members.values()
        starting = any(member.starting and member.created_at > earliest for member in members)
        catching_up = any(member.behind for member in members)  # `watch` limits this
        return not self._closing and (starting or catching_up or bool(self._held))

    def _received(self, call: ActorFuture, state: Any) -> None:
        """Store the initial state on the driver's machine, where it outlives all learners."""
        self._begun(call.receipt if self._local else self._host.keep(state))

    def _begun(self, state: Any) -> None:
        self.initial_state = state
        self._saved = (self.steps, self._resumed or self.initial_state)
        if self._resumed:
            self.rewind()

    def _not_begun(self, node: ActorHandle, error: BillowError) -> None:
        self._asked = False
        self.lose(node, error)

    def prepared(self) -> bool:
        """Return False while a resumed run has yet to send its checkpoint to the learners."""
        return self._resumed is None or self.initial_state is not None

    def rewind(self) -> None:
        """Roll all learners back to the newest checkpoint."""
        self._said.clear()
        for member in self.able():
            call = self._host.call(member.node, "load_state", self._saved[1])
            lose = partial(self.lose, member.node)
            self._inbox.expect(call, partial(self._healed, member), on_actor_lost(lose))

    def keep(self, step: int, state: Any) -> None:
        """Keep a driver-owned reference to the newest checkpoint, in case all learners die."""
        if self.saved_step <= step <= self.steps:  # the run may have moved since it was taken
            self._saved = (step, state)

    @property
    def saved_step(self) -> int:
        """The number of steps in the state that is loaded if all learners die."""
        return self._saved[0]

    def go_on(self, step: int, state: Any) -> None:
        """Resume from a reference to a checkpoint's state. Call this before `begin`."""
        self.steps, self._resumed = step, state

    def call(self, name: str, method: str, *arguments: Any, payloads: int = 0) -> ActorFuture:
        return self._host.call(self.members[name].node, method, *arguments, payloads=payloads)

    def hold(self) -> None:
        """Keep learners from copying a peer's weights while a block may change them."""
        self._held = self._held or []

    def release(self) -> None:
        """Let the learners join that have waited since `hold`."""
        held, self._held = self._held or [], None
        for member in held:
            if self.members.get(member.name) is member:
                self._heal(member)

    def steady(self) -> bool:
        """Return whether no learner waits for the end of a block, or is left out."""
        return not (self._held or self.aside or self._closing)

    def note_reply(self, node: ActorHandle) -> None:
        if (member := self._member(node)) is not None:
            member.replied_at = self._inbox.now()

    def loading(self) -> bool:
        """Return whether a learner is copying a peer's state. It would miss any new step."""
        return any(member.loading for member in self.members.values())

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
        step = self.steps - 1
        for name, digest in ((name, digest) for name, digest in digests.items() if digest):
            self._said[name] = self.steps, digest
            self._journal.write("weights/digest", step=step, learner=name, value=digest)
        if count == len(digests) or not self._compare_weights:
            return
        if 2 * count <= len(digests):
            why = ", ".join(f"{name} has {digest[:8]}" for name, digest in sorted(digests.items()))
            self._journal.write("learner/diverged", step=step, why=why)
            raise QuorumError(
                f"The learners' weights diverged at step {step} and no majority agrees ({why}). "
                "Check that the model and optimizer are deterministic and change weights only in "
                "the optimizer step. On mixed hardware, set reducer.sends=weights."
            )
        for name in [name for name, digest in digests.items() if digest != self.digest]:
            self.replace_diverged(name, step, "its weights diverged from those of the majority")

    def replace_diverged(self, name: str, step: int, why: str) -> None:
        """Replace a learner that computed something else than the majority."""
        self._journal.write("learner/diverged", learner=name, step=step, why=why)
        self._said.pop(name, None)
        if (member := self.members.get(name)) is not None and member.active:
            self.blame(member.node, why)

    def invalidate(self, names: Set[str]) -> None:
        """Have learners copy a peer's state, as soon as they respond, before they train again."""
        for member in [member for member in self.able() if member.name in names]:
            member.active = False
            if member.behind is None:
                self._rejoin(member)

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
        """Call a method that evaluates the model, which may take long. See `Retrial` for errors.

        Calls of one `kind`, by default of one method, are expected to take about as long.
        """
        call, began = self._host.call(node, method, *arguments), self._inbox.now()
        member, kind = self.members[node.name], kind or method

        def failed(error: Exception) -> None:
            if was_raised(error):
                self.retrial.open_for(call, arguments, error)
            elif not isinstance(error, PayloadLost):  # lost samples cost only this pass
                self.failed(node, error)

        guard = self.provisional.guard if self.provisional else lambda handler: handler
        take, on_error = guard(take), guard(failed)

        def done(result: Any) -> None:
            member.took_s[kind] = self._inbox.now() - max(began, member.replied_at)
            take(result)

        slow_s = self.time_allowed_s(member, kind)
        if member.validation in self._inbox:
            slow_s += member.validation_limit_s
        member.validation, member.validation_limit_s = call, slow_s
        return self._inbox.expect(call, done, on_error, slow_s=slow_s, raised=on_error)

    def time_allowed_s(self, member: LearnerMember, kind: str) -> float:
        """Return how long a learner may work on a call without counting as silent."""
        if kind in member.took_s:
            return SLOWER * member.took_s[kind]
        return WARM_UP * self._silent_s

    def validation_s(self) -> float | None:
        """Return how long pending validations should take: 0 without any, None if unknown."""
        busy = [m for m in self.members.values() if m.validation in self._inbox]
        if not all(member.took_s for member in busy):
            return None
        return max((max(member.took_s.values()) for member in busy), default=0.0)

    def source(self, but: LearnerMember | None = None) -> LearnerMember | None:
        """Choose a trusted learner to copy state from, preferring one that is in sync.

        One that is copying a peer's state is left out: if that fails, it still has its old weights.
        """
        sound = (m for m in self.able() if m is not but and not (m.loading and m.from_peer))
        return next((m for m in sound if m.name not in self._doubted), None)

    def doubt(self, name: str) -> None:
        """Stop using a learner as a source of state."""
        why = "returned weights that differ from the majority's"
        self._journal.write("learner/doubted", learner=name, why=why, step=self.steps)
        log.warning("%s %s", name, why)
        self._doubted.add(name)

    def agreed(self, take: Callable[[str], None]) -> None:
        """Call `take` with the majority weight digest of the in-sync learners, or "" if none.

        Dead learners count with the digest they reported for the current step; otherwise a
        Byzantine worker could outvote the last honest one. Unresponsive learners are killed.
        """
        asked, told = self.in_step(), dict[str, str]()
        said = {name: digest for name, (step, digest) in self._said.items() if step == self.steps}
        gone = [digest for name, digest in said.items() if name not in asked]
        voices = len(asked) + len(gone)
        waiting = [take]  # emptied once the result is delivered

        def tell(name: str, digest: str) -> None:
            told[name] = digest
            most, count = Counter([*gone, *told.values()]).most_common(1)[0]
            agreed = most if 2 * count > voices else ""
            if waiting and (len(told) == len(asked) or agreed):
                waiting.pop()(agreed)

        def lost(name: str, node: ActorHandle, error: Exception) -> None:
            self.failed(node, error)
            tell(name, said.get(name, ""))

        for name in asked:
            call = self.call(name, "digest")
            failed = partial(lost, name, call.node)
            self._inbox.expect(call, partial(tell, name), failed, self._silent_s, raised=failed)
        if not asked:
            take("")

    def state(self, take: Callable[[Any], None]) -> None:
        """Call `take` with a reference to the state of a learner with the majority's weights.

        No update may be applied in the meantime.
        """
        source, told = self.source(), dict[str, str]()
        if source is None:
            take(self._saved[1])
            return
        call = self._host.call(source.node, "state")

        def tell(what: str, digest: str) -> None:
            told[what] = digest
            if len(told) < 2:
                return
            if told["most"] in ("", told["given"]):
                take(call.receipt)
            else:
                self.doubt(source.name)
                self.state(take)

        def lost(error: Exception) -> None:
            self.failed(source.node, error)
            self.state(take)

        self._inbox.expect(
            call,
            lambda state: tell("given", digest_of_weights(state)),
            lost,
            within_s=self._silent_s,
            raised=lost,
        )
        self.agreed(partial(tell, "most"))

    def wait_for(self, name: str) -> None:
        """Mark a late learner as stale until it has finished its pending calls."""
        member = self.members.get(name)
        if member is None or member.behind is not None:
            return
        member.behind = self._inbox.expect(
            self._host.call(member.node, "digest"),
            partial(self._caught_up, member),
            partial(self.lose, member.node),
            raised=partial(self.failed, member.node),
        )

    def note_late(self, name: str) -> None:
        """Count it as a fault if this late learner turns out to be alive and not validating."""
        if (member := self.members.get(name)) is not None:
            member.late = member.validation not in self._inbox

    def set_aside(self, reasons: Mapping[str, str]) -> None:
        """Keep exactly these learners out of training, without blame. Call this between blocks."""
        before, self.aside = self.aside, dict(reasons)
        for member in [m for m in self.members.values() if m.name in before.keys() - reasons]:
            if not (member.starting or member.active or member.behind):
                self._rejoin(member)
        for name in sorted(reasons.keys() - before):
            self.members[name].active = False
            self._journal.write("learner/aside", learner=name, why=reasons[name], step=self.steps)
            log.warning("%s is left out for now, because %s", name, reasons[name])

    def close(self) -> None:
        """Stop replacing learners, and check that the remaining ones respond in time."""
        self._closing = True
        for member in self.able():
            self.wait_for(member.name)

    def reopen(self) -> None:
        """Undo `close`, and replace the learners that were lost since."""
        self._closing, lost, self._unreplaced = False, self._unreplaced, []
        for name, why in lost:
            self._restarts.note(name, why)
            self._spawn(name)

    def watch(self) -> None:
        """Replace stale learners that have been silent for too long, and go on with any retrial."""
        for member in list(self.members.values()):
            if self._inbox.silent_s(member.behind) > self._silent_s:
                why = QuorumError(f"unresponsive for more than {self._silent_s:g} s")
                self.lose(member.node, why)
        if self._held is None:
            self.retrial.turn()

    # ------------------------------------------------------------ faults

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Kill a failed learner and, unless the group is closing, start a replacement."""
        if not isinstance(error, DeviceFailed):
            self._replace(node, str(error), 0 if str(error) in DELIBERATE else LOSS)
        elif (member := self._member(node)) and not member.discarded:  # or a retrial decides
            self.blame(node, f"its GPU raised an error: {error}")

    def failed(self, node: ActorHandle, error: Exception) -> None:
        """Handle the failure of a call without data. Raises an error of the last learner."""
        if isinstance(error, BillowError):
            self.lose(node, error)
        elif any(member.node is not node for member in self.able()):
            self.blame(node, f"it raised {type(error).__name__}: {error}"[:300])
        else:
            raise error

    def blame(self, node: ActorHandle, why: str, *, whole_host: bool = False) -> None:
        """Name and replace a learner that is known to be at fault, or whose host is."""
        if self._member(node) is not None:
            self.name(node.name, why)
            self._replace(node, why, PROVEN, whole_host=whole_host)

    def name(self, name: str, why: str) -> None:
        """List an actor among the run's suspects."""
        self.suspects[name] = why
        self._journal.write("learner/faulty", learner=name, why=why, step=self.steps)

    def discard(self, node: ActorHandle) -> None:
        """Never use a learner's state again."""
        if (member := self._member(node)) is not None:
            member.active, member.discarded = False, True

    def _member(self, node: ActorHandle) -> LearnerMember | None:
        """Return an actor's record, or None if it has been replaced."""
        member = self.members.get(node.name)
        return member if member is not None and member.node is node else None

    def _replace(
        self, node: ActorHandle, why: str, points: int, *, whole_host: bool = False
    ) -> None:
        if (member := self._member(node)) is None:
            return
        del self.members[node.name]
        self._inbox.forget(member.behind)
        self._host.kill(node)
        self._journal.write("learner/lost", learner=node.name, why=why, step=self.steps)
        if self._closing:
            self._unreplaced.append((node.name, why))
            return
        self._record.add(node.name, points)
        dispensable = len(self.members) >= self._least
        returned = points >= LIMIT or self._record.stands_out(node.name, self.members)
        if returned and (dispensable or points > LOSS):
            self._exclude(node, why, whole_host=whole_host, dispensable=dispensable)
        if node.name not in self.excluded:
            self._restarts.note(node.name, why)
            self._spawn(node.name)

    def _exclude(self, node: ActorHandle, why: str, *, whole_host: bool, dispensable: bool) -> None:
        """Go on without a learner's hardware, and without the learner if it fits nowhere else."""
        exclusion = self._host.exclude(node, whole_host=whole_host)
        if not (exclusion.room or dispensable):
            if exclusion.hardware:
                raise QuorumError(
                    f"{node.name} keeps failing on {exclusion.hardware}, and training needs at "
                    f"least {self._least} learners. Resume on other hardware. Last failure: {why}"
                )
            return
        self._record.forget(node.name)
        self.suspects[node.name] = why
        if not exclusion.room:
            self.excluded[node.name] = why
            self.aside.pop(node.name, None)
        without = [*filter(None, [exclusion.hardware]), *[node.name] * (not exclusion.room)]
        text = (
            f"{node.name} keeps failing, so the run goes on without {' and '.join(without)}: {why}"
        )
        log.warning("%s", text)
        self._journal.write(
            "learner/excluded",
            learner=node.name,
            hardware=exclusion.hardware,
            replaced=exclusion.room,
            why=why,
            step=self.steps,
        )

    # ------------------------------------------------------------ joining

    def _spawn(self, name: str) -> None:
        node, call = self._start(name)
        member = self.members[name] = LearnerMember(name, node, created_at=self._inbox.now())
        self._starts[name] = call
        self._inbox.expect(call, partial(self._started, member), partial(self._not_started, node))

    def _not_started(self, node: ActorHandle, error: BillowError) -> None:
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
        refused, self._refused = self._refused, {}
        for node, why in refused.items():
            self._replace(node, why, LIMIT)

    def _started(self, member: LearnerMember, about: Mapping[str, Any]) -> None:
        member.starting = False
        member.node.pid, member.node.host = about["pid"], about["host"]
        member.address = about.get("address", member.address)
        if self._first_start_at is None:
            self._first_start_at = self._inbox.now()
            self._exclude_refused()
        if self.initial_state is None:
            self._join(member, "")
        elif self.example is None:
            self._rejoin(member)
        else:
            self._warm_up(member)

    def _warm_up(self, member: LearnerMember) -> None:
        call = self._host.call(member.node, "warm_up", self.example)
        member.behind = self._inbox.expect(
            call,
            partial(self._warmed_up, member),
            partial(self._not_warmed_up, member, call),
            slow_s=WARM_UP * self._silent_s,
        )

    def _warmed_up(self, member: LearnerMember, result: Any) -> None:
        member.warm = True
        if self._first_warm_at is None:
            self._first_warm_at = self._inbox.now()
        self._caught_up(member, "")

    def _not_warmed_up(self, member: LearnerMember, call: ActorFuture, error: BillowError) -> None:
        if isinstance(error, PayloadLost):
            self._warmed_up(member, None)
        elif isinstance(error, DeviceFailed) and not self.example_works:
            member.behind = None
            self.retrial.open_for(call, [self.example], error)
        else:
            self.lose(member.node, error)

    def _rejoin(self, member: LearnerMember) -> None:
        if self._held is not None:
            self._held.append(member)
        else:
            self._heal(member)

    def _heal(self, member: LearnerMember) -> None:
        """Copy a peer's state to a learner; retry with another if the majority disagrees."""
        if member.discarded or member.name in self.aside:
            member.active, member.loading, member.behind = False, False, None
            return
        digests: dict[str, str] = {}
        source = self.source(but=member)
        if source is not None:
            state = self._host.call(source.node, "state").receipt
            self.agreed(partial(self._copied, member, source, digests, "majority"))
        else:
            state, digests["majority"] = self._of_nobody(member), ""
        member.active = member.loading = True
        member.from_peer = source is not None
        failed = partial(self._not_copied, member, source, state)
        member.behind = self._inbox.expect(
            self._host.call(member.node, "load_state", state),
            partial(self._copied, member, source, digests, "loaded"),
            failed,
            slow_s=self._busy_limit_s(source) if source else 0.0,
            raised=failed,
        )
        if source is None and (newest := self.newest) is not None:
            call = self._host.call(member.node, "take_weights", newest.step, RefList(newest.shares))
            self._inbox.expect(call, lambda _: None, partial(self._not_there, member))

    def _busy_limit_s(self, member: LearnerMember) -> float:
        """Return how long a learner may take to get to its next call."""
        if member.behind and not (member.warm or member.loading):
            return WARM_UP * self._silent_s
        return member.validation_limit_s if member.validation in self._inbox else 0.0

    def _not_copied(
        self, member: LearnerMember, source: LearnerMember | None, state: Any, error: Exception
    ) -> None:
        """Find out whether the source or the receiver of a state has failed."""
        if source is not None and self.members.get(member.name) is member:
            member.active, member.loading, member.behind = False, False, None
            if isinstance(error, PayloadLost) and self._member(source.node) is None:
                self._rejoin(member)
                return
            if was_raised(error) and self._raises(state):
                self.failed(source.node, error)
                self._rejoin(member)
                return
        self.failed(member.node, error)

    def _raises(self, reference: Any) -> bool:
        try:
            self._host.fetch(reference)
        except Exception:  # that of the call which should have made it
            return True
        return False

    def _not_there(self, member: LearnerMember, error: BillowError) -> None:
        """Handle a failed transfer of the newest weights; if they are lost, roll back."""
        if isinstance(error, PayloadLost):
            self.newest = None
            self._report_rewound(member.name)
        else:
            self.lose(member.node, error)

    def _report_rewound(self, name: str) -> None:
        step, was = self.saved_step, self.steps
        self._journal.write("learner/rewound", learner=name, step=step, was=was, repeated=True)
        self.on_rewound()

    def _of_nobody(self, member: LearnerMember) -> Any:
        """Return the checkpoint's state when no trusted learner has the current weights.

        Later steps must be repeated unless the reducers still hold the weights.
        """
        self._said.clear()
        for other in [m for m in self.able() if m is not member]:
            self.lose(other.node, QuorumError("no trusted learner can confirm its weights"))
        if self.newest is None:
            self._report_rewound(member.name)
        return self._saved[1]

    def _copied(
        self,
        member: LearnerMember,
        source: LearnerMember | None,
        digests: dict[str, str],
        whose: str,
        digest: str,
    ) -> None:
        digests[whose] = digest
        if len(digests) < 2 or self.members.get(member.name) is not member:
            return
        if source is not None and digests["majority"] not in ("", digests["loaded"]):
            self.doubt(source.name)
            self._heal(member)
            return
        self._healed(member, digests["loaded"])

    def _healed(self, member: LearnerMember, digest: str) -> None:
        if member.loading:
            member.behind, member.loading = None, False
        self.digest = digest
        self._join(member, digest)

    def _join(self, member: LearnerMember, digest: str) -> None:
        member.active = not member.discarded and member.name not in self.aside
        self._journal.write(
            "learner/join",
            learner=member.name,
            pid=member.node.pid,
            host=member.node.host,
            step=self.steps,
            digest=digest,
        )

    def _caught_up(self, member: LearnerMember, digest: str) -> None:
        member.behind = None
        if member.late:
            member.late = False
            self._record.add(member.name, LOSS)
            if self._record.stands_out(member.name, self.members):
                self.blame(member.node, "its peers keep timing out while they wait for it")
                return
        if not member.active:
            self._rejoin(member)
