"""The state of aggregation that passes from block to block.

The residuals of compression ("compression/SHARE") and the shards of the optimizer ("weights/SHARD",
"moments/SHARD") stay in the object store, so they outlive the ranks to which they are lent.

A learner keeps its own momentum ("momentum/LEARNER"). That is here only from the loading of a
checkpoint until the learner's first step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from workflow.averaging.blocks import Block, momentum_key
from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import object_exists
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.membership.learner_registry import WeightShards
from workflow.training.protocols import Load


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
        momenta: The learners, if they have a momentum.
    """

    def __init__(
        self,
        driver: DriverContext,
        observer: Observer,
        *,
        residuals: int,
        shards: int,
        momenta: LearnerGroup | None = None,
    ) -> None:
        self._driver = driver
        self.observer = observer
        self.shards = shards
        self.residuals = [f"compression/{share}" for share in range(residuals)]
        self._learners = momenta
        self._momenta: dict[str, Any] = {}  # of a checkpoint, by key
        self._values: dict[str, Any] = {}
        self._requested = False  # the state from which the shards are cut

    @property
    def is_needed(self) -> bool:
        """Whether blocks have any such state, which makes them atomic."""
        return bool(self.shards or self.residuals)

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
        shards = [i for i in range(self.shards) if block.owner(i) == rank]
        own += [f"{kind}/{i}" for i in shards for kind in ("weights", "moments")]
        needed = ["whole", *(f"weights/{i}" for i in range(self.shards)), *own]
        state = {key: self._values[key] for key in needed if key in self._values}
        if self._momenta:
            first = next(iter(block.steps.values()))
            keys = [momentum_key(one.name) for one in first if rank in one.ranks]
            state |= {key: self._momenta[key] for key in keys if key in self._momenta}
        return state, own

    def note_taken(self, block: Block) -> None:
        """Forget the momenta that were lent for a block, once its first step is committed."""
        if self._momenta:
            for gradient in next(iter(block.steps.values())):
                self._momenta.pop(momentum_key(gradient.name), None)

    @property
    def lends_momenta(self) -> bool:
        """Whether a learner of the group has yet to take its momentum."""
        names = self._learners.in_step() if self._learners and self._momenta else ()
        return any(momentum_key(name) in self._momenta for name in names)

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
            for k, value in (self._values | self._momenta).items()
            if not object_exists(self._driver.executor, value)
        }
        if lost:
            self._driver.journal.write("optimizer/lost", why=f"lost {', '.join(sorted(lost))}")
        if lost - {*self.residuals, *self._momenta}:
            self.drop_shards()
        self._values = {key: value for key, value in self._values.items() if key not in lost}
        self._momenta = {key: value for key, value in self._momenta.items() if key not in lost}

    def drop_shards(self) -> None:
        self._values = {key: value for key, value in self._values.items() if key in self.residuals}

    def moments(self) -> list[Any]:
        """Return references to the optimizer's shards, once there are any."""
        keys = (f"moments/{i}" for i in range(self.shards))
        return [self._values[key] for key in keys if key in self._values]

    def state(self) -> dict[str, Any]:
        executor = self._driver.executor
        residuals = {key: self._values[key] for key in self.residuals if key in self._values}
        momenta = {}
        if self._learners is not None:
            for name in self._learners.in_step():
                call = executor.call(self._learners.members[name].node, "momentum")
                momenta[momentum_key(name)] = call.reference
        observed = executor.keep(self.observer.state())
        return {"reducer": observed, **residuals, **momenta, **self._momenta}

    def load_state(self, saved: Load, agreement: Mapping[str, Array]) -> None:
        keep = self._driver.executor.keep
        self.observer.load_state(agreement)
        self._values = {key: keep(saved(key)) for key in self.residuals}
        keys = map(momentum_key, self._learners.members if self._learners else ())
        self._momenta = {key: keep(state) for key in keys if (state := saved(key))}
