"""Connect learners to each other, and make calls that succeed on all of them or on none."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow.averaging.blocks import Failure
from workflow.averaging.plans import AllReducePlan, LinkCosts, direct
from workflow.averaging.schemes import Capabilities, GroupSpec, choose_scheme, obstacles
from workflow.averaging.strategies import Averaging, Cheapest, Grid
from workflow.config.loader import Config
from workflow.errors import BillowError, ConfigError, NodeLost, PayloadLost
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, actor_index
from workflow.training.learner_group import LearnerGroup

GRACE_S = 1.0  # for the other learners to give up, after one has timed out
ALL_TO_ALL = 64  # learners up to which the default schedule is the direct one


@dataclass(eq=False, kw_only=True)
class GroupCall:
    """A call to all learners of a group."""

    calls: list[ActorFuture]
    done: Callable[[list[Any]], None]
    until: float  # time.monotonic()
    results: dict[ActorFuture, Any] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    died: bool = False


class PeerGroup:
    """The learners that are connected to each other, in rank order.

    Args:
        driver: The run's shared services.
        team: Learner membership.
        config: The run's config.
        averaging: The all-reduce schedule, or None if the rule needs the individual gradients.
        failed: Called after a rollback, with its reason and whether a learner died.
    """

    def __init__(
        self,
        driver: DriverContext,
        team: LearnerGroup,
        config: Config,
        *,
        averaging: Averaging | None,
        failed: Callable[[str, bool], None],
    ) -> None:
        self._driver, self._team, self._config = driver, team, config
        self._averaging, self._failed = averaging, failed
        self._call: GroupCall | None = None
        self.nodes: list[ActorHandle] = []
        self.interfaces = self.connected_over = config.cluster.interfaces
        self.schedule = "direct"
        self.attempt = 0  # numbers the calls, so that only the latest block is rolled back

    def busy(self) -> bool:
        """Return whether a call is in progress."""
        return self._call is not None

    def connect(self, nodes: Sequence[ActorHandle]) -> None:
        """Form a new group."""
        self.nodes, self.connected_over = list(nodes), self.interfaces
        members, interfaces = self._team.members, self.interfaces
        self.call("describe", [(members[n.name].address, interfaces) for n in nodes], self._listen)

    def _listen(self, described: Sequence[tuple[Capabilities, int]]) -> None:
        offered, asked = [one for one, _ in described], self._config.reducer
        plan = self._plan(size=described[0][1])
        self.schedule = "direct" if plan is None else plan.kind
        rejected = obstacles(
            offered,
            mean=self._averaging is not None,
            direct=plan is None and asked.sends == "update",
        )
        scheme, one_host = choose_scheme(rejected), len({one.machine for one in offered}) == 1
        secret = secrets.token_bytes(32)
        members = tuple(actor_index(node.name) for node in self.nodes)
        places = [
            GroupSpec(
                scheme=scheme,
                rank=rank,
                size=len(offered),
                addresses=("127.0.0.1",) if one_host else one.addresses,
                timeout_s=asked.deadline_s,
                secret=secret,
                members=members,
            )
            for rank, one in enumerate(offered)
        ]

        def connect(endpoints: Sequence[Any]) -> None:
            connected = partial(self._connected, scheme, rejected)
            self.call("connect", [(endpoints, plan)] * len(endpoints), connected)

        self.call("listen", [(place,) for place in places], connect)

    def _connected(self, scheme: str, rejected: Mapping[str, str], _: Any) -> None:
        self._driver.journal.write(
            "reduce/group",
            step=self._team.steps,
            learners=[node.name for node in self.nodes],
            scheme=scheme,
            plan=self.schedule,
            rejected={name: why for name, why in rejected.items() if why},
        )

    def _plan(self, size: int) -> AllReducePlan | None:
        """Return a schedule of partial sums, or None for the direct all-reduce of gradients."""
        cells = [actor_index(node.name) for node in self.nodes]
        few = isinstance(self._averaging, Cheapest) and len(cells) <= ALL_TO_ALL
        if self._averaging is not None and not few and len(cells) > 1:
            how = Grid() if isinstance(self._averaging, Cheapest) else self._averaging
            plan = how.plan(cells, size=8 * size, links=LinkCosts())
            if plan.kind != "direct" and not plan.left_out:
                return plan
        return None if self._config.reducer.compression is None else direct(cells)

    # ------------------------------------------------------------ calls

    def call(
        self,
        method: str,
        arguments: Sequence[Sequence[Any]],
        done: Callable[[list[Any]], None],
        *,
        payloads: Sequence[int] = (),
        extra_s: float = 0.0,
    ) -> list[ActorFuture]:
        """Call each learner with its arguments; pass the results to `done` if none fails."""
        self.attempt += 1
        self._team.hold()
        calls = [
            self._driver.host.call(node, method, *given, payloads=payloads[rank] if payloads else 0)
            for rank, (node, given) in enumerate(zip(self.nodes, arguments, strict=True))
        ]
        allowed_s = self._driver.patience_s
        if method in ("describe", "listen") and len(calls) > 1:  # no peer would report a timeout
            allowed_s = self._config.reducer.deadline_s
        group = GroupCall(calls=calls, done=done, until=time.monotonic() + allowed_s + extra_s)
        self._call = group
        for call in calls:
            answered = partial(self._answered, group, call)
            self._driver.inbox.expect(call, answered, answered)
        return calls

    def roll_back(self) -> None:
        """Undo the latest call, if it was a block, and disconnect the learners."""
        nodes, self.nodes = self.nodes, []
        for node in nodes:
            call = self._driver.host.call(node, "roll_back", self.attempt)
            self._driver.inbox.expect(call, lambda _: None, partial(self._team.lose, node))

    def watch(self) -> None:
        """Give up a call that learners have not answered in time, and mark them as late."""
        group = self._call
        if group is None or time.monotonic() < group.until:
            return
        self.roll_back()
        for call in group.calls:
            if call not in group.results:
                name, why = call.node.name, "did not respond to the other learners"
                self._driver.inbox.forget(call)
                group.failures.insert(0, f"{name} {why}")
                self._driver.journal.write(
                    "learner/late", step=self._team.steps, learner=name, why=why
                )
                self._team.wait_for(name)
        self._end(group)

    def _answered(self, group: GroupCall, call: ActorFuture, result: Any) -> None:
        if isinstance(result, ConfigError):
            raise result
        group.results[call] = result
        if isinstance(result, BillowError | Failure):
            self.roll_back()
            timeout = isinstance(result, Failure) and result.timeout
            left_s = GRACE_S + (0.0 if timeout else self._config.reducer.deadline_s)
            group.until = min(group.until, time.monotonic() + left_s)
            why = f"{call.node.name}: {result.why}" if isinstance(result, Failure) else str(result)
            group.failures.append(why)
        if isinstance(result, NodeLost) and not isinstance(result, PayloadLost):
            group.died = True
            self._team.lose(call.node, result)
        if len(group.results) == len(group.calls):
            self._end(group)

    def _end(self, group: GroupCall) -> None:
        self._call = None
        if group.failures:  # a disconnection is usually the consequence of another failure
            self._failed(min(group.failures, key=lambda why: "disconnected" in why), group.died)
        else:
            group.done([group.results[call] for call in group.calls])
        if self._call is None:
            self._team.release()
