"""Replicated aggregation: every replica computes the update, and a majority must agree.

    gradients -> all replicas -> digests -> majority update -> learners, which verify the digest

No single reducer has to be trusted. A replica that disagrees with the majority is excluded for the
rest of the run. A replica is one reducer (`ReplicatedAggregator`) or a group of reducers that shard
the work (`ReplicaGroupAggregator`).
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.compat.adapters.training.aggregation.base import (
    Aggregator,
    ReplicatedUpdate,
    StepGradients,
    drop_lost_gradients,
    remove_lost_reducer,
    request_reduce,
    start_reducer,
)
from workflow.compat.adapters.training.aggregation.sharded import ShardedAggregator
from workflow.digests import digest_of
from workflow.errors import BillowError, PayloadLost, QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, object_exists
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


class ReplicatedAggregator(Aggregator):
    """Runs `copies` reducers and accepts the update that a majority computes."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        copies: int,
    ) -> None:
        self.driver, self._start = driver, start
        self._majority = copies // 2 + 1
        self._liars: dict[str, str] = {}  # excluded reducer -> reason
        self._poll: ReplicaPoll | None = None
        names = [f"reducer-{i}" for i in range(copies)]
        self.nodes = [start_reducer(driver, start, name, self.lose) for name in names]

    def reduce(self, offered: StepGradients) -> None:
        self._poll = ReplicaPoll(offered=offered, majority=self._majority)
        for node in self.nodes:
            self._ask(self._poll, node)

    def _ask(self, poll: ReplicaPoll, node: ActorHandle) -> None:
        call = request_reduce(self.driver, node, poll.offered)
        self.driver.inbox.expect(
            call,
            partial(self._told, poll, call),
            partial(self._failed, poll, node),
            within_s=self.driver.patience_s,
        )

    def _failed(self, poll: ReplicaPoll, node: ActorHandle, error: BillowError) -> None:
        if poll.void or poll.chosen:
            if not isinstance(error, PayloadLost):
                self.lose(node, error)
            return
        left = drop_lost_gradients(self.driver, poll.offered, error)
        if left is poll.offered:
            self.lose(node, error)
        else:
            poll.void = True
            self.reduce(left)

    def _told(self, poll: ReplicaPoll, call: ActorFuture, receipt: Mapping[str, Any]) -> None:
        """Record a result, exclude dissenters and conclude as soon as there is a majority."""
        if poll.void:
            return
        decides, others = poll.hear(call.node.name, receipt, call.payloads[0]), poll.others()
        for other in [node for node in self.nodes if node.name in others]:
            self._leave_out(other, poll.offered.step)
        if decides:
            poll.conclude(receipt, self._liars)
        elif not poll.chosen and all(node.name in poll.words for node in self.nodes):
            raise poll.stuck()

    def _leave_out(self, node: ActorHandle, step: int) -> None:
        """Permanently exclude a reducer that disagreed with the majority."""
        why = "its update or metadata differs from that of the majority of reducers"
        self.driver.journal.write("reducer/excluded", node=node.name, why=why, step=step)
        self._liars[node.name] = why
        self.driver.host.kill(node)
        self.nodes.remove(node)

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        if node not in self.nodes:
            return
        poll = self._poll
        remove_lost_reducer(self.driver, node, error, step=poll.offered.step if poll else 0)
        fresh = start_reducer(self.driver, self._start, node.name, self.lose)
        self.nodes[self.nodes.index(node)] = fresh
        if poll and not poll.chosen:
            poll.words.pop(node.name, None)
            self._ask(poll, fresh)

    def watch(self) -> None:
        """Do nothing: the dispatcher enforces the calls' timeouts."""

    def state(self) -> dict[str, Any]:
        """Return the state of every reducer, since no single one is trusted."""
        return {node.name: self.driver.host.call(node, "state").receipt for node in self.nodes}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """Restore the state that a majority saved, or an empty state if there is no majority."""
        before = saved("reducer")  # from a run with a single reducer
        told = [saved(node.name) or before for node in self.nodes]
        digests = [digest_of(memory) for memory in told]
        most, count = Counter(digests).most_common(1)[0]
        agreed = told[digests.index(most)] if count >= self._majority else {}
        memory = self.driver.host.keep(agreed)
        for node in self.nodes:
            call = self.driver.host.call(node, "load_state", memory)
            self.driver.inbox.expect(call, lambda _: None, partial(self.lose, node))


class ReplicaGroupAggregator(Aggregator):
    """Runs several groups of reducers and accepts the update that a majority computes."""

    def __init__(self, driver: DriverContext, crews: Sequence[ShardedAggregator]) -> None:
        self.driver, self._crews = driver, list(crews)
        self._majority = len(crews) // 2 + 1
        self._liars: dict[str, str] = {}  # excluded reducer -> reason
        self._poll: ReplicaPoll | None = None
        self.nodes = []
        self._look()

    def reduce(self, offered: StepGradients) -> None:
        self._poll = poll = ReplicaPoll(offered=offered, majority=self._majority)
        for crew in [*self._crews]:
            crew.drop()  # it may still be working on the previous step
            crew.reduce(replace(offered, decided=partial(self._told, poll, crew)))

    def _told(
        self, poll: ReplicaPoll, crew: ShardedAggregator, receipt: Mapping[str, Any], update: Any
    ) -> None:
        """Record a result, exclude dissenters and conclude as soon as there is a majority."""
        if poll is not self._poll:
            return
        decides, others = poll.hear(_name(crew), receipt, update), poll.others()
        unlike = [one for one in self._crews if _name(one) in others]
        if unlike and self._all_there(poll.offered):
            for other in unlike:
                self._leave_out(other, poll.offered.step)
        if decides:
            poll.conclude(receipt, self._liars)
        elif not poll.chosen and len(poll.words) == len(self._crews):
            lost = PayloadLost("gradients were lost before all replica groups had read them")
            left = drop_lost_gradients(self.driver, poll.offered, lost)
            if left is poll.offered:
                raise poll.stuck()
            self.reduce(left)

    def _all_there(self, offered: StepGradients) -> bool:
        """Return whether all gradients still exist. If not, honest groups can disagree."""
        return all(
            object_exists(self.driver.host, payload) for payload in offered.payloads.values()
        )

    def _leave_out(self, crew: ShardedAggregator, step: int) -> None:
        """Permanently exclude all reducers of a group that disagreed with the majority."""
        why = "its replica group's update or metadata differs from the majority's"
        for node in crew.nodes:
            self.driver.journal.write("reducer/excluded", node=node.name, why=why, step=step)
            self._liars[node.name] = why
        crew.close()
        self._crews.remove(crew)
        self._look()

    def _look(self) -> None:
        """Refresh `nodes`, since each group replaces its own reducers."""
        self.nodes[:] = [node for crew in self._crews for node in crew.nodes]

    def lose(self, node: Any, error: BillowError) -> None:
        for crew in self._crews:
            crew.lose(node, error)
        self._look()

    def watch(self) -> None:
        for crew in self._crews:
            crew.watch()
        self._look()

    def state(self) -> dict[str, Any]:
        return {}  # replica groups are stateless

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """Do nothing: replica groups are stateless."""


def _name(crew: ShardedAggregator) -> str:
    return crew.nodes[0].name
