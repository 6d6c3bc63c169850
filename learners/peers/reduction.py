"""The interface between a rank and the way in which its group aggregates gradients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from torch import Tensor

from learners.peers.overlap import Ready
from learners.peers.step_checks import StepChecker
from learners.peers.transport import Exchanges, Transport
from workflow.averaging.blocks import Block, Contribution, StepReport
from workflow.data.types import Array


class Compute(Protocol):
    """Writes a gradient to a buffer; see `GradientCopier.fill`. It may be called twice for one."""

    def __call__(
        self, gradient: Contribution, out: Tensor, ready: Ready | None, weight: float = 1.0, /
    ) -> object: ...


class Reduction(ABC):
    """One rank's part in turning the gradients of each step into an update.

    Attributes:
        checker: Checks each step.
        carried: The state of compression by key, which passes from block to block.
        all_used: The last update is known to flag no parameter as unused.
        corrupt: Simulates an attack on what this rank aggregates, given that and the step.
    """

    def __init__(self) -> None:
        self.checker = StepChecker()
        self.carried: dict[str, Any] | None = None
        self.all_used = False
        self.corrupt: Callable[[Array, int], Array] | None = None
        self.gradients: list[Tensor] = []  # buffers for this rank's own, if each needs one

    def prepare(self, block: Block) -> None:
        """Begin a block."""
        self._block = block

    @abstractmethod
    def step(self, step: int, compute: Compute, report: StepReport) -> Exchanges[Tensor | None]:
        """Compute this rank's gradients. Return the update (size,), or None to skip the step.

        Raises:
            StepRefused: See `StepChecker.check`.
        """

    def _buffers_for(
        self, inputs: Sequence[Contribution], transport: Transport, size: int
    ) -> list[tuple[Contribution, Tensor]]:
        """Return this rank's gradients of a step, each with a buffer that its peers can read."""
        mine = [one for one in inputs if transport.group.rank in one.ranks + one.auditors]
        self.gradients += [transport.allocate(size) for _ in mine[len(self.gradients) :]]
        return [*zip(mine, self.gradients, strict=False)]
