"""`PeerLearner` as an adapter around `Worker`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from learners.learner import TorchLearner
from learners.peers.worker import Worker, make_transport
from workflow.averaging import schemes
from workflow.averaging.blocks import Block, BlockReport, CarriedKeys, Fault, FaultKind
from workflow.averaging.exchange import Aggregation
from workflow.averaging.plans import AllReducePlan
from workflow.protocols import Attack, Compression, Rule

__all__ = ["PeerLearner", "make_transport"]


class PeerLearner(TorchLearner):
    """A `TorchLearner` that takes part in an all-reduce, and can undo any block.

    See `Aggregation`, `Worker` and `TorchLearner` for the arguments.
    """

    def __init__(
        self,
        *,
        rule: Rule,
        gradients: int,
        voting: bool = False,
        compression: Compression | None = None,
        shard_attack: Attack | None = None,
        **arguments: Any,
    ) -> None:
        super().__init__(**arguments)
        aggregation = Aggregation(
            rule=rule,
            gradients=gradients,
            voting=voting,
            compression=compression,
            optimizer=self._optimizer_plugin,
            threads=self._threads,
            attacks=self._attack is not None or shard_attack is not None,
        )
        self.worker = Worker(
            self,
            name=self.name,
            aggregation=aggregation,
            attacks=self._attack is not None,
            shard_attack=shard_attack,
        )

    def describe(self, address: str, interfaces: Sequence[str]) -> Any:
        """Return this process's means of communication, and the size of a gradient."""
        if not self.size:
            return Fault(FaultKind.ERROR, "its lazy layers need one step to find their sizes")
        return self.worker.describe(address, interfaces, None, None)[0], self.size

    def listen(self, group: schemes.GroupSpec) -> Any:
        return self.worker.listen(group, self.shape)

    def connect(self, endpoints: Sequence[Any], plan: AllReducePlan | None) -> Any:
        return self.worker.connect(endpoints, plan)

    def roll_back(self, number: int) -> None:
        self.worker.roll_back(number)

    def train(
        self,
        block: Block,
        batches: Sequence[Any],
        keys: Sequence[str] = (),
        values: Sequence[Any] = (),
        outputs: Sequence[str] = (),
    ) -> Any:
        """Like `Worker.train`, but a `Fault` takes the place of the report."""
        block = replace(block, atomic=True, shards=sum(key.startswith("weights/") for key in keys))
        carried = CarriedKeys(inputs=keys, outputs=outputs)
        result: Any = self.worker.train(block, batches, carried, values)
        report: BlockReport = result[0] if outputs else result
        return (report.fault or report, *result[1:]) if outputs else report.fault or report
