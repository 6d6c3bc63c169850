"""Reducers that check each other: each makes the whole update, and most of them must agree on it.

    offers -> all reducers -> digests -> what most of them made -> learners, who check it again

So no reducer has to be believed. One that made something else is left out for the rest of the run.

Crews of reducers that check each other: each crew shares the work of a whole update.

    offers -> all crews -> digests -> what most of them made -> learners, who check it again

As in workflow/aggregation/replicated.py, where each is a single reducer.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from workflow.aggregation.base import (
    Aggregator,
    ReplicatedUpdate,
    StepGradients,
    drop_lost_gradients,
    remove_lost_reducer,
    request_reduce,
    start_reducer,
)
from workflow.aggregation.sharded import ShardedAggregator
from workflow.digests import digest_of
from workflow.errors import BillowError, PayloadLost, QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, object_exists
from workflow.types import Array


@dataclass(eq=False, kw_only=True)
class ReplicaPoll:
    """What several, who are asked for the same update, make of the offers of one step."""

    offered: StepGradients
    majority: int
    words: dict[str, str] = field(default_factory=dict)  # by who said it: see `result_fingerprint`
    suspects: dict[str, Mapping[str, str]] = field(default_factory=dict)  # likewise
    updates: dict[str, Any] = field(default_factory=dict)  # likewise: payloads
    chosen: str = ""  # what most say
    void: bool = False  # some of its offers are lost: there is another one

    def hear(self, who: str, receipt: Mapping[str, Any], update: Any) -> bool:
        """One more has answered; whether that decides it."""
        self.words[who], self.updates[who] = result_fingerprint(receipt), update
        self.suspects[who] = receipt.get("suspects", {})
        word, count = Counter(self.words.values()).most_common(1)[0]
        if self.chosen or count < self.majority:
            return False
        self.chosen = word
        return True

    def others(self) -> list[str]:
        """Those who said something else than what was chosen."""
        return [who for who, word in self.words.items() if self.chosen and word != self.chosen]

    def conclude(self, receipt: Mapping[str, Any], liars: Mapping[str, str]) -> None:
        """Hand over what was chosen. Suspects are those whom all name who said it, and `liars`."""
        right = [who for who, word in self.words.items() if word == self.chosen]
        told = [self.suspects[who] for who in right]
        agreed = {who: why for who, why in told[0].items() if all(who in one for one in told)}
        updates = [self.updates[who] for who in right]
        update = updates[0]  # without a digest: there is no update, and the driver itself says so
        if "digest" in receipt:
            update = ReplicatedUpdate(payloads=updates, digest=receipt["digest"])
        self.offered.decided({**receipt, "suspects": agreed | dict(liars)}, update)

    def stuck(self) -> QuorumError:
        """All have answered, and there is no majority."""
        return QuorumError(
            f"reducer.copies: in training step {self.offered.step} no {self.majority} "
            f"reducers made the same update, got {dict(self.words)}. Their machines differ, "
            "or too many of them lie: raise reducer.copies, or look at their hosts."
        )


def result_fingerprint(receipt: Mapping[str, Any]) -> str:
    """All that a reducer says and the run acts upon; suspects, too, but a new one has yet to learn
    who they are."""
    told = {name: receipt.get(name) for name in ("digest", "reason", "used", "missing", "forged")}
    return json.dumps(told, sort_keys=True)


class ReplicatedAggregator(Aggregator):
    """`copies` reducers; an update is what more than half of them made."""

    def __init__(
        self,
        driver: DriverContext,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        copies: int,
    ) -> None:
        self.driver, self._start = driver, start
        self._majority = copies // 2 + 1
        self._liars: dict[str, str] = {}  # reducers that are left out, and why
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
        """One more has answered; the first that makes a majority has the word."""
        if poll.void:
            return
        decides, others = poll.hear(call.node.name, receipt, call.payloads[0]), poll.others()
        for other in [node for node in self.nodes if node.name in others]:
            self._leave_out(other, poll.offered.step)
        if decides:
            poll.conclude(receipt, self._liars)
        elif not poll.chosen and len(poll.words) == len(self.nodes):
            raise poll.stuck()

    def _leave_out(self, node: ActorHandle, step: int) -> None:
        """It is at fault, whatever it is: most of the others made something else."""
        why = "made another update than most reducers, or said something else of it"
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
        """The inbox does."""

    def state(self) -> dict[str, Any]:
        """Of each, for none is believed."""
        return {node.name: self.driver.host.call(node, "state").receipt for node in self.nodes}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """What most of them remembered; nothing, if there is no such thing."""
        before = saved("reducer")  # of a single one
        told = [saved(node.name) or before for node in self.nodes]
        digests = [digest_of(memory) for memory in told]
        most, count = Counter(digests).most_common(1)[0]
        agreed = told[digests.index(most)] if count >= self._majority else {}
        memory = self.driver.host.keep(agreed)
        for node in self.nodes:
            call = self.driver.host.call(node, "load_state", memory)
            self.driver.inbox.expect(call, lambda _: None, partial(self.lose, node))


class ReplicaGroupAggregator(Aggregator):
    """An update is what more than half of the crews made, which are one reducer or more each."""

    def __init__(self, driver: DriverContext, crews: Sequence[ShardedAggregator]) -> None:
        self.driver, self._crews = driver, list(crews)
        self._majority = len(crews) // 2 + 1
        self._liars: dict[str, str] = {}  # reducers that are left out, and why
        self._poll: ReplicaPoll | None = None
        self.nodes = []
        self._look()

    def reduce(self, offered: StepGradients) -> None:
        self._poll = poll = ReplicaPoll(offered=offered, majority=self._majority)
        for crew in [*self._crews]:
            crew.drop()  # it is late with the step before
            crew.reduce(replace(offered, decided=partial(self._told, poll, crew)))

    def _told(
        self, poll: ReplicaPoll, crew: ShardedAggregator, receipt: Mapping[str, Any], update: Any
    ) -> None:
        """One more has answered; the first that makes a majority has the word."""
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
            lost = PayloadLost("a crew had offers that are gone now")
            left = drop_lost_gradients(self.driver, poll.offered, lost)
            if left is poll.offered:
                raise poll.stuck()
            self.reduce(left)

    def _all_there(self, offered: StepGradients) -> bool:
        """Else crews differ without a lie: one had an offer that was lost before another had it."""
        return all(
            object_exists(self.driver.host, payload) for payload in offered.payloads.values()
        )

    def _leave_out(self, crew: ShardedAggregator, step: int) -> None:
        """One of it is at fault, or all are: most other crews made something else."""
        why = "its crew made another update than most, or said something else of it"
        for node in crew.nodes:
            self.driver.journal.write("reducer/excluded", node=node.name, why=why, step=step)
            self._liars[node.name] = why
        crew.close()
        self._crews.remove(crew)
        self._look()

    def _look(self) -> None:
        """Crews replace their own."""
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
        return {}  # they remember nothing

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        """There is none."""


def _name(crew: ShardedAggregator) -> str:
    return crew.nodes[0].name
