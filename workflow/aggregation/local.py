"""Aggregation in the driver, for the steps that the learners do not aggregate themselves.

It also owns the state that passes from step to step, and lends it to the learners for each block:
the residuals of compression ("compression/MICRO-BATCH") and the shards of the optimizer
("weights/SHARD", "moments/SHARD"). That state is in the object store, so it outlives a learner.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from workflow.aggregation.base import Aggregator, StepGradients, WeightShards, drop_lost_gradients
from workflow.averaging.blocks import StepReport
from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, object_exists
from workflow.types import Array, Update


class LocalAggregator(Aggregator):
    """Calls a reducer in this process.

    Args:
        driver: The run's shared services.
        reducer: The reducer instance.
        residuals: Number of micro-batches if gradients are compressed, otherwise 0.
        shards: Number of optimizer shards, or 0 if each learner runs the whole optimizer.
        learner_state: Calls its argument with a reference to a learner's state.
    """

    def __init__(
        self,
        driver: DriverContext,
        reducer: Any,
        *,
        residuals: int,
        shards: int,
        learner_state: Callable[[Callable[[Any], None]], None],
    ) -> None:
        self.driver, self.nodes, self._reducer = driver, [], reducer
        self._residuals = [f"compression/{part}" for part in range(residuals)]
        self._shards, self._learner_state = range(shards), learner_state
        self._pending: StepGradients | None = None
        self.carried: dict[str, Any] = {}

    # ------------------------------------------------------------ blocks

    def initialised(self) -> bool:
        """Return False until a single step has divided the optimizer state into shards."""
        return not self._shards or "weights/0" in self.carried

    def lend(self, parts: Collection[int], rank: int, of: int) -> tuple[dict[str, Any], list[str]]:
        """Return the state that a learner needs for a block, and the keys that it updates."""
        own = [self._residuals[part] for part in parts if self._residuals]
        own += [f"{kind}/{i}" for i in self._shards[rank::of] for kind in ("weights", "moments")]
        needed = [*(f"weights/{i}" for i in self._shards), *own]
        return {key: self.carried.get(key, {}) for key in needed}, own

    def weights(self, step: int) -> WeightShards | None:
        """Return the weight shards, labelled with the step that produced them."""
        shares = [self.carried[f"weights/{i}"] for i in self._shards]
        return WeightShards(step=step, shares=shares) if shares else None

    def observe(self, step: int, names: list[str], reports: Sequence[StepReport]) -> dict[str, Any]:
        """Return the metadata of a step that the learners aggregated."""
        rejected = reports[0].rejected
        used = [name for name in names if name not in rejected]
        receipt = {"step": step, "heard": names, "missing": [], "used": used, "reason": ""}
        receipt["busy_s"] = min(report.busy_s for report in reports)  # the others also waited
        if grams := [report.gram for report in reports if report.gram is not None]:
            count = (len(rejected),) if rejected else ()  # never with voting
            receipt |= self._reducer.observe(step, used, sum(grams), *count)
            return receipt
        return receipt | {
            "suspects": {},
            "norm": reports[0].norm,
            "norms": {name: x for report in reports for name, x in report.norms.items()},
            "density": {name: x for report in reports for name, x in report.density.items()},
        }

    # ------------------------------------------------------------ single steps

    def reduce(self, offered: StepGradients) -> None:
        self._pending = offered  # callers expect the result after they have returned

    def watch(self) -> None:
        while (offered := self._pending) is not None:
            self._pending = None
            try:
                self._reduce(offered)
            except PayloadLost as error:
                self._pending = drop_lost_gradients(self.driver, offered, error)
                if not self._drop_lost_state() and self._pending is offered:
                    raise

    def _reduce(self, offered: StepGradients) -> None:
        host, names, expected = self.driver.host, sorted(offered.payloads), offered.expected
        gradients = [host.fetch(offered.payloads[name]) for name in names]
        state = {key: host.fetch(value) for key, value in self.carried.items()}
        labels = offered.unverified if isinstance(expected, Mapping) else names
        memory = {"memory": state} if self._residuals else {}
        receipt, update = self._reducer.reduce(offered.step, gradients, expected, labels, **memory)
        self.carried |= {key: host.keep(state[key]) for key in self._residuals if key in state}
        if update.values is None or not self._shards:
            offered.decided(receipt, host.keep(update))
            return
        advance = partial(self._advance, partial(offered.decided, receipt), update, state)
        if self.initialised():
            advance(None)
        else:
            self._learner_state(lambda whole: advance(host.fetch(whole)))

    def _advance(
        self,
        decided: Callable[[Any], None],
        update: Update,
        state: Mapping[str, Any],
        whole: Mapping[str, Array] | None,
    ) -> None:
        """Run the optimizer on every shard, first cutting them from a `whole` state if given."""
        for i in self._shards:
            keys = f"weights/{i}", f"moments/{i}"
            if whole is None:
                _, *shard = self._reducer.advance([state[key] for key in keys], update)
            else:
                _, *shard = self._reducer.advance([whole], update, (i, len(self._shards)))
            self.carried.update(zip(keys, map(self.driver.host.keep, shard), strict=True))
        decided(self.weights(update.step))

    def _drop_lost_state(self) -> bool:
        """Forget the state that was lost with its machine, and return whether there was any."""
        host = self.driver.host
        lost = {key for key, value in self.carried.items() if not object_exists(host, value)}
        if lost:
            self.driver.journal.write("optimizer/lost", why=f"lost {', '.join(sorted(lost))}")
        if lost - set(self._residuals):  # all shards are cut anew from a learner's weights
            lost |= self.carried.keys() - self._residuals
        self.carried = {key: value for key, value in self.carried.items() if key not in lost}
        return bool(lost)

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        """Do nothing: there are no reducer actors."""

    # ------------------------------------------------------------ checkpoints

    def shares(self) -> Sequence[Any]:
        return [self.carried[f"moments/{i}"] for i in self._shards if self.initialised()]

    def state(self) -> dict[str, Any]:
        residuals = {key: self.carried[key] for key in self._residuals if key in self.carried}
        return {"reducer": self.driver.host.keep(self._reducer.state()), **residuals}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        self._reducer.load_state(saved("reducer"))
        self.carried = {key: self.driver.host.keep(saved(key)) for key in self._residuals}
