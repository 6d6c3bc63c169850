"""Replicated aggregation: every replica computes the update, and a majority must agree.

A replica that disagrees with the majority is excluded for the rest of the run.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.arrays.digests import digest_of
from workflow.compat.adapters.training.aggregation.base import (
    ActorAggregator,
    Aggregator,
    ReplicatedUpdate,
    Start,
    StepGradients,
    drop_lost_gradients,
)
from workflow.errors import BillowError, PayloadLost, QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle
from workflow.types import Array


@dataclass(eq=False, kw_only=True)
class ReplicaPoll:
    """The replicas' results for one step."""

    offered: StepGradients
    majority: int
    words: dict[str, str] = field(default_factory=dict)  # `result_fingerprint` by replica
    suspects: dict[str, Mapping[str, str]] = field(default_factory=dict)  # by replica
    updates: dict[str, Any] = field(default_factory=dict)  # object references by replica
    chosen: str = ""  # the majority's fingerprint
    void: bool = False  # superseded by a new poll because gradients were lost

    def hear(self, who: str, receipt: Mapping[str, Any], update: Any) -> bool:
        """Record a replica's result and return whether it completes a majority."""
        self.words[who], self.updates[who] = result_fingerprint(receipt), update
        self.suspects[who] = receipt.get("suspects", {})
        word, count = Counter(self.words.values()).most_common(1)[0]
        if self.chosen or count < self.majority:
            return False
        self.chosen = word
        return True

    def others(self) -> list[str]:
        """Return the replicas that disagree with the majority."""
        return [who for who, word in self.words.items() if self.chosen and word != self.chosen]

    def conclude(self, receipt: Mapping[str, Any], liars: Mapping[str, str]) -> None:
        """Deliver the result. Suspects are `liars` plus those that the whole majority names."""
        right = [who for who, word in self.words.items() if word == self.chosen]
        told = [self.suspects[who] for who in right]
        agreed = {who: why for who, why in told[0].items() if all(who in one for one in told)}
        updates = [self.updates[who] for who in right]
        update = updates[0]  # no digest means that the driver itself skipped the step
        if "digest" in receipt:
            update = ReplicatedUpdate(payloads=updates, digest=receipt["digest"])
        self.offered.decided({**receipt, "suspects": agreed | dict(liars)}, update)

    def stuck(self) -> QuorumError:
        """Return the error for a poll that ended without a majority."""
        return QuorumError(
            f"reducer.replicas: in training step {self.offered.step}, fewer than {self.majority} "
            f"reducers computed the same update (results: {dict(self.words)}). Their machines "
            "differ, or too many are faulty. Raise reducer.replicas, or check their hosts."
        )


def result_fingerprint(receipt: Mapping[str, Any]) -> str:
    """Serialise the result fields that replicas must agree on.

    Suspects are omitted because a restarted reducer lacks the history to identify them.
    """
    told = {name: receipt.get(name) for name in ("digest", "reason", "used", "missing", "forged")}
    return json.dumps(told, sort_keys=True)


class ReplicaGroupAggregator(Aggregator):
    """Runs several aggregators, and accepts the update that a majority computes."""

    def __init__(self, driver: DriverContext, crews: Sequence[ActorAggregator]) -> None:
        self.driver = driver
        self._replicas = {replica.nodes[0].name: replica for replica in crews}
        self._majority = len(crews) // 2 + 1
        self._excluded: dict[str, str] = {}  # why, by reducer
        self.nodes = []
        self.watch()

    def reduce(self, offered: StepGradients) -> None:
        offered = drop_lost_gradients(self.driver, offered, PayloadLost("its machine is gone"))
        poll = ReplicaPoll(offered=offered, majority=self._majority)
        agreed: list[Mapping[str, Any]] = []

        def note(name: str, metadata: Mapping[str, Any], update: Any) -> None:
            if poll.hear(name, metadata, update):
                agreed.append(metadata)

        for name, replica in self._replicas.items():
            replica.reduce(replace(offered, decided=partial(note, name)))
        if not agreed:
            raise poll.stuck()
        for name in poll.others():
            self._exclude(self._replicas.pop(name), offered.step)
        self.watch()
        poll.conclude(agreed[0], self._excluded)

    def _exclude(self, replica: ActorAggregator, step: int) -> None:
        why = "its replica's update or metadata differs from the majority's"
        for node in replica.nodes:
            self.driver.journal.write("reducer/excluded", node=node.name, why=why, step=step)
            self._excluded[node.name] = why
        replica.close()

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        for replica in self._replicas.values():
            replica.lose(node, error)
        self.watch()

    def watch(self) -> None:
        """Refresh `nodes`, since each replica replaces its own reducers."""
        self.nodes[:] = [node for replica in self._replicas.values() for node in replica.nodes]

    def state(self) -> dict[str, Any]:
        """Return the state of every replica, since no single one is trusted."""
        states = (replica.state() for replica in self._replicas.values())
        return {name: arrays for state in states for name, arrays in state.items()}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """Restore the state that a majority saved, or an empty state if there is no majority."""
        states = [saved(name) or saved("reducer") for name in self._replicas]
        digests = [digest_of(state) for state in states]
        most, count = Counter(digests).most_common(1)[0]
        agreed = states[digests.index(most)] if count >= self._majority else {}
        for replica in self._replicas.values():
            replica.load_state(lambda name: agreed if name in self._replicas else {})


class ReplicatedAggregator(ReplicaGroupAggregator):
    """Runs `copies` reducers, and accepts the update that a majority computes."""

    def __init__(self, driver: DriverContext, *, start: Start, copies: int) -> None:
        replicas = [ActorAggregator(driver, start, [f"reducer-{i}"]) for i in range(copies)]
        super().__init__(driver, replicas)
