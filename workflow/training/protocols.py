"""The interfaces between a run, its step engine and the engine's planners."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from workflow.data.types import Array
from workflow.errors import BillowError
from workflow.runtime.executor import ActorHandle
from workflow.training.group import Replies, Request
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.replay.batch_scheduler import BatchScheduler, PreparedStep

Load = Callable[[str], Mapping[str, Array]]  # returns a checkpoint's named arrays, or none


class Progress(Protocol):
    """The counters of training. See `StepCounters`."""

    feed: BatchScheduler
    steps: int
    skipped: int
    unprotected: int
    last_skip: str
    lost: int
    redrawn: int
    suspects: dict[str, str]
    waited_s: float
    first_step_at: float | None

    def idle(self) -> bool:
        """Return whether no step is in progress, prefetched or due."""


class Auxiliaries(Protocol):
    """The actors besides the learners, and the state that learners do not hold."""

    @property
    def nodes(self) -> Sequence[ActorHandle]: ...

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Replace a failed actor. Unknown ones are ignored."""

    def shares(self) -> Sequence[Any]:
        """Return references to the shards that complete a learner's `state`."""

    def state(self) -> dict[str, Any]:
        """Return references to the other arrays to checkpoint, by name."""

    def load_state(self, saved: Load) -> None: ...


class Trainer(Progress, Protocol):
    """Takes the steps of a run from its micro-batches: the learners do, or a dataset's user."""

    @property
    def hardware(self) -> Mapping[str, Any]:
        """The summary's `scheme` and `devices`, as far as they are known."""

    def turn(self) -> None:
        """Start or queue the next work, if it is ready."""

    def between_steps(self) -> bool:
        """Return whether no training step is in progress."""

    def state(self) -> dict[str, Any]:
        """Return the JSON-compatible state. Call this between steps."""

    def load_state(self, state: Mapping[str, Any]) -> None: ...


class ModelTrainer(Trainer, Protocol):
    """A trainer whose learners hold the model.

    Attributes:
        before_queued_block: Is called with its first step. Validations that it starts see the
            weights before that step, and count only if the running block finishes.
        on_rate: Is called with each step and its learning rate.
        opposing: Those of the `suspects` that were ever `StepResult.opposing`.
    """

    before_queued_block: Callable[[int], None]
    on_rate: Callable[[int, float], None]
    opposing: set[str]

    @property
    def learners(self) -> LearnerGroup: ...

    @property
    def reducers(self) -> Auxiliaries: ...

    def drain(self) -> None:
        """Queue no further work, so that `between_steps` becomes true."""

    def checkpoint_after(self, step: int, every: int) -> int:
        """Return the first later step at which training pauses for a checkpoint."""

    def skip_checkpoints(self, for_s: float) -> None:
        """Leave out the checkpoints of the coming seconds."""

    def watch(self) -> None:
        """Check for timeouts."""

    def settled(self) -> bool:
        """Return whether a call to a learner would now see the weights after `steps` steps."""

    def abandon_step(self) -> None:
        """Give up a step that an error interrupted, so that a checkpoint includes its batches."""

    def excluded(self) -> list[str]:
        """Return the learners that are excluded from voting."""

    def avoid_interface(self, name: str) -> bool:
        """Take training off one of several network interfaces, and return whether it is off it."""


@dataclass(kw_only=True)
class StepResult:
    """A finished step.

    Attributes:
        event: The fields of its `reduce/update` event.
        parts: The micro-batch of each gradient, by name.
        losses: Their total losses.
        non_finite: Whether a loss or gradient was NaN or infinite.
        opposing: The suspects whose gradients were usable, but go against the others.
        unprotected: Why a robust rule gave no protection, if so.
        events: The (name, fields) of the events that precede that one.
    """

    event: Mapping[str, Any]
    parts: Mapping[str, int] = field(default_factory=dict)
    losses: Mapping[str, float] = field(default_factory=dict)
    non_finite: bool = False
    opposing: tuple[str, ...] = ()
    unprotected: str = ""
    events: Sequence[tuple[str, Mapping[str, Any]]] = ()


@dataclass(kw_only=True)
class Review:
    """The outcome of a block.

    Attributes:
        steps: Those that count, even if a later one failed.
        undone: The steps that went well, but were rolled back with a later one.
        explained: Whether the cause of a failure is known, so that the next plan avoids it.
        failed_batches: References to the micro-batches whose gradient raised an error, by rank.
        agreed: Whether the learners ended with equal weights, as far as is known.
        step_s: The duration of a step, or 0 if the block does not show it.
        overhead_s: The time that any block takes besides its steps.
        finish: Is called after the steps have been recorded.
    """

    steps: Sequence[StepResult] = ()
    undone: int = 0
    explained: bool = False
    failed_batches: Mapping[int, Any] = field(default_factory=dict)
    agreed: bool = True
    step_s: float = 0.0
    overhead_s: float = 0.0
    finish: Callable[[], None] = lambda: None


class Planner(Protocol):
    """Assigns steps to the ranks of a group, and judges their reports.

    Attributes:
        block_s: The duration to aim for; infinite if timing must not matter, as inline.
        max_steps: The most steps in a block.
    """

    max_steps: int

    @property
    def block_s(self) -> float: ...

    @property
    def reducers(self) -> Auxiliaries: ...

    def plan(self, steps: Sequence[PreparedStep], step_s: float) -> Request | StepResult | None:
        """Return a block of the first steps, or the first as skipped, or None to wait."""

    def review(self, replies: Replies) -> Review:
        """Return the outcome of the oldest block."""

    def can_queue(self) -> bool:
        """Return whether the next block can be planned before the running one is reviewed."""

    def plan_queued(self, steps: Sequence[PreparedStep], step_s: float) -> Request | None:
        """Return a block of the first steps to follow the running one, or None."""

    def spared_batches(self) -> int:
        """Return how many micro-batches the coming steps should do without."""

    def note_failure(self, why: str) -> None:
        """Learn that a handshake or a block has failed, although all ranks responded."""

    def drop_lost(self) -> None:
        """Do without the objects that were lost with their machine."""

    def busy(self) -> bool:
        """Return whether a step has begun outside a block."""

    def cancel(self) -> None:
        """Give up such a step."""

    def watch(self) -> None: ...

    def excluded(self) -> list[str]: ...

    def state(self) -> dict[str, Any]: ...

    def load_state(self, state: Mapping[str, Any]) -> None: ...
