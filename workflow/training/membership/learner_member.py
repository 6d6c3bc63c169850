"""What the driver knows about one learner."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from workflow.runtime.executor import ActorFuture, ActorHandle


class Membership(Enum):
    """Whether a learner takes part: STARTING -> OUTDATED <-> ACTIVE, and from any to DISCARDED."""

    STARTING = auto()  # its process has not answered yet
    OUTDATED = auto()  # it lacks the current weights
    ACTIVE = auto()  # it has them, or is loading them
    DISCARDED = auto()  # its state is unusable, and `ErrorReproducer` decides what becomes of it


class StateSource(Enum):
    """Where the state that a learner is loading comes from."""

    PEER = auto()  # it may never arrive
    CHECKPOINT = auto()


@dataclass
class LearnerMember:
    """The driver's record of one learner. Only its methods change `membership` and `loads_from`."""

    name: str
    node: ActorHandle
    address: str = "127.0.0.1"  # of its node
    membership: Membership = Membership.STARTING
    loads_from: StateSource | None = None
    # Set after a timeout or while it loads a state. It gets no work until this call returns.
    behind: ActorFuture | None = None
    created_at: float = 0.0  # on the dispatcher's clock
    warm: bool = False  # it has computed a gradient
    late: bool = False  # its peers gave up waiting for it, and it has not responded since
    replied_at: float = 0.0  # to its last block, after which any later call began
    validation: ActorFuture | None = None  # the latest
    validation_limit_s: float = 0.0
    took_s: dict[str, float] = field(default_factory=dict)  # by kind of validation

    @property
    def starting(self) -> bool:
        return self.membership is Membership.STARTING

    @property
    def active(self) -> bool:
        return self.membership is Membership.ACTIVE

    @property
    def discarded(self) -> bool:
        return self.membership is Membership.DISCARDED

    @property
    def loading(self) -> bool:
        return self.loads_from is not None

    def note_started(self) -> None:
        self._move(Membership.STARTING, Membership.OUTDATED)

    def activate(self) -> None:
        """Record that it has the current weights, unless its state was discarded."""
        self._move(Membership.OUTDATED, Membership.ACTIVE)

    def invalidate(self) -> None:
        """Record that its weights are not the current ones. A load in progress continues."""
        self._move(Membership.ACTIVE, Membership.OUTDATED)

    def discard(self) -> None:
        self.membership = Membership.DISCARDED

    def begin_load(self, source: StateSource) -> None:
        self.activate()
        self.loads_from = source

    def end_load(self) -> None:
        self.loads_from = None
        self.behind = None

    def deactivate(self) -> None:
        """Record that it neither has the current weights nor is loading them."""
        self.invalidate()
        self.end_load()

    def _move(self, before: Membership, after: Membership) -> None:
        if self.membership is before:
            self.membership = after
