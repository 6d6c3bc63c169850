"""What the driver knows about one learner."""

from __future__ import annotations

from dataclasses import dataclass, field

from workflow.runtime.executor import ActorFuture, ActorHandle


@dataclass
class LearnerMember:
    """The driver's record of one learner."""

    name: str
    node: ActorHandle
    address: str = "127.0.0.1"  # of its node
    starting: bool = True
    active: bool = False  # it has the current weights, or is loading them
    loading: bool = False
    from_peer: bool = False  # whether it loads a peer's state, which may never arrive
    # Set after a timeout or while it loads a state. It gets no work until this call returns.
    behind: ActorFuture | None = None
    created_at: float = 0.0  # on the dispatcher's clock
    warm: bool = False  # it has computed a gradient
    late: bool = False  # its peers gave up waiting for it, and it has not responded since
    discarded: bool = (
        False  # its state is unusable, and `ErrorReproducer` decides what becomes of it
    )
    replied_at: float = 0.0  # to its last block, after which any later call began
    validation: ActorFuture | None = None  # the latest
    validation_limit_s: float = 0.0
    took_s: dict[str, float] = field(default_factory=dict)  # by kind of validation

    def deactivate(self) -> None:
        """Record that it neither has the current weights nor is loading them."""
        self.active = False
        self.loading = False
        self.behind = None
