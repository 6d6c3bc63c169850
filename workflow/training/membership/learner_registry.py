"""What the parts of a `LearnerGroup` share: its members, and the weights that outlive them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.errors import BillowError
from workflow.runtime.executor import ActorHandle
from workflow.training.membership.learner_member import LearnerMember, StateSource

WARM_UP = 30  # times `silent_s`, for a learner's first pass of each kind, which may compile
SLOWER = 4  # times its last duration, for a later validation


@dataclass(frozen=True, kw_only=True)
class WeightShards:
    """The weights after a step, if the optimizer is sharded."""

    step: int
    shares: Sequence[Any]  # object references


class LearnerRegistry(ABC):
    """The learners of a run, by name.

    Attributes:
        silent_s: How long a learner may leave a call unanswered.
        members: The learners that are running or starting.
        aside: Those that wait outside the group, with the reasons.
        doubted: Those that no longer serve as a source of state.
        steps: The number of steps that they have applied.
        digest: Of their current weights, if known.
        saved_step: The number of steps in `saved_state`.
        saved_state: Refers to the state that is loaded if all learners die.
        newest: Later weights than those, if the optimizer is sharded.
    """

    def __init__(self, silent_s: float) -> None:
        self.silent_s = silent_s
        self.members: dict[str, LearnerMember] = {}
        self.aside: dict[str, str] = {}
        self.doubted: set[str] = set()
        self.steps = 0
        self.digest = ""
        self.saved_step = 0
        self.saved_state: Any = None
        self.newest: WeightShards | None = None

    @property
    def first_call_s(self) -> float:
        """How long a learner may take for work whose usual duration is unknown."""
        return WARM_UP * self.silent_s

    def able(self) -> list[LearnerMember]:
        """Return the active learners, with those in sync first."""
        active = [member for member in self.members.values() if member.active]
        return sorted(active, key=lambda member: (member.behind is not None, member.name))

    def in_step(self) -> list[str]:
        """Return the names of the learners that are in sync and can take a micro-batch."""
        return [member.name for member in self.able() if member.behind is None]

    def member_of(self, node: ActorHandle) -> LearnerMember | None:
        """Return an actor's record, or None if it has been replaced."""
        member = self.members.get(node.name)
        return member if member is not None and member.node is node else None

    def source(self, but: LearnerMember | None = None) -> LearnerMember | None:
        """Choose a trusted learner to copy state from, preferring one that is in sync."""
        for member in self.able():
            # If its own copy from a peer fails, it still has its old weights.
            copying = member.loads_from is StateSource.PEER
            if member is not but and not copying and member.name not in self.doubted:
                return member
        return None

    def keep(self, step: int, state: Any) -> None:
        """Keep a driver-owned reference to the newest checkpoint, in case all learners die."""
        if self.saved_step <= step <= self.steps:  # the run may have moved since it was taken
            self.saved_step = step
            self.saved_state = state

    def discard(self, node: ActorHandle) -> None:
        """Never use a learner's state again."""
        member = self.member_of(node)
        if member is not None:
            member.discard()

    @abstractmethod
    def expects_learner(self) -> bool:
        """Return whether a learner is starting or catching up, within the time allowed for that."""

    @abstractmethod
    def state(self, take: Callable[[Any], None]) -> None:
        """Call `take` with a reference to the state of a learner with the majority's weights.

        No update may be applied in the meantime.
        """

    @abstractmethod
    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Kill a failed learner and, unless the group is closing, start a replacement."""

    @abstractmethod
    def failed(self, node: ActorHandle, error: Exception) -> None:
        """Handle the failure of a call without data. Raises an error of the last learner."""

    @abstractmethod
    def blame(self, node: ActorHandle, why: str, *, whole_host: bool = False) -> None:
        """Name and replace a learner that is known to be at fault, or whose host is."""

    def time_allowed_s(self, member: LearnerMember, kind: str) -> float:
        """Return how long a learner may work on a kind of call without counting as silent."""
        if kind in member.took_s:
            return SLOWER * member.took_s[kind]
        return self.first_call_s
