"""The state of aggregation that passes from block to block.

The residuals of compression ("compression/SHARE") and of momentum ("momentum/LEARNER"), and the
shards of the optimizer ("weights/SHARD", "moments/SHARD") stay in the object store, so they outlive
the ranks to which they are lent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from workflow.averaging.blocks import Block, momentum_key
from workflow.protocols import Rule
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import object_exists
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.membership.learner_registry import WeightShards
from workflow.training.protocols import Load
from workflow.types import Array


class Observer(Protocol):
    """Follows the gradients' agreement; see `learners.reducers.reducer.Reducer`."""

    def observe(
        self, step: int, names: Sequence[str], gram: Array, rejected: int, rule: Rule | None
    ) -> dict[str, Any]: ...

    def record_agreement(self, step: int, agreement: Mapping[str, float]) -> dict[str, str]: ...

    def state(self) -> Mapping[str, Array]: ...

    def load_state(self, state: Mapping[str, Array]) -> None: ...


class CarriedState:
    """Holds references to that state.

    Args:
        driver: The run's shared services.
        observer: Keeps the history of agreement between the learners.
        residuals: The number of compressed shares, or 0.
        shards: The number of optimizer shards, or 0.
        momenta: The number of learners that have a momentum, or 0.
    """

    def __init__(
        self,
        driver: DriverContext,
        observer: Observer,
        *,
        residuals: int,
        shards: int,
        momenta: int = 0,
    ) -> None:
        self._driver = driver
        self.observer = observer
        self.shards = shards
        self.residuals = [f"compression/{share}" for share in range(residuals)]
        self._momenta = [momentum_key(f"learner-{i}") for i in range(momenta)]
        self._saved = [*self.residuals, *self._momenta]  # in checkpoints, apart from the optimizer
        self._values: dict[str, Any] = {}
        self._requested = False  # the state from which the shards are cut

    @property
    def is_needed(self) -> bool:
        """Whether blocks have any such state, which makes them atomic."""
        return bool(self.shards or self._saved)

    def prepare(self, learners: LearnerGroup) -> bool:
        """Return whether the shards exist or can be cut. If not, request a learner's state."""

        def take(state: Any) -> None:
            self._values["whole"] = state
            self._requested = False

        if not self.shards or self._values.keys() & {"whole", "weights/0"}:
            return True
        if not self._requested:
            self._requested = True
            learners.state(take)
        return False

    def lend(self, block: Block, rank: int) -> tuple[dict[str, Any], list[str]]:
        """Return the state that a rank needs for a block, and the keys that it updates."""
        own = []
        if self.residuals:  # all steps of the block are assigned alike
            summands = block.summands(next(iter(block.steps.values())))
            own = [summand.key for summand in summands if summand.rank == rank]
        if self._momenta:
            gradients = (one for inputs in block.steps.values() for one in inputs)
            own = sorted({momentum_key(one.name) for one in gradients if rank in one.ranks})
        shards = [i for i in range(self.shards) if block.owner(i) == rank]
        own += [f"{kind}/{i}" for i in shards for kind in ("weights", "moments")]
        needed = ["whole", *(f"weights/{i}" for i in range(self.shards)), *own]
        return {key: self._values[key] for key in needed if key in self._values}, own

    def update(self, values: Mapping[str, Any], step: int) -> WeightShards | None:
        """Take the results of a block that ended with `step`, and return its weights, if any."""
        self._values.pop("whole", None)
        self._values |= values
        shares = [self._values[f"weights/{i}"] for i in range(self.shards)]
        return WeightShards(step=step, shares=shares) if shares else None

    def drop_lost(self) -> None:
        """Forget what was lost with its machine. Shards are then cut from a learner's weights."""
        lost = {
            k
            for k, value in self._values.items()
            if not object_exists(self._driver.executor, value)
        }
        if lost:
            self._driver.journal.write("optimizer/lost", why=f"lost {', '.join(sorted(lost))}")
        if lost - set(self._saved):
            self.drop_shards()
        self._values = {key: value for key, value in self._values.items() if key not in lost}

    def drop_shards(self) -> None:
        self._values = {key: value for key, value in self._values.items() if key in self._saved}

    def moments(self) -> list[Any]:
        """Return references to the optimizer's shards, once there are any."""
        keys = (f"moments/{i}" for i in range(self.shards))
        return [self._values[key] for key in keys if key in self._values]

    def state(self) -> dict[str, Any]:
        residuals = {key: self._values[key] for key in self._saved if key in self._values}
        return {"reducer": self._driver.executor.keep(self.observer.state()), **residuals}

    def load_state(self, saved: Load, agreement: Mapping[str, Array]) -> None:
        self.observer.load_state(agreement)
        self._values = {key: self._driver.executor.keep(saved(key)) for key in self._saved}
