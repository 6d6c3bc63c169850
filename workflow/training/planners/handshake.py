"""Choose the transport and the all-reduce schedule of a new group, and connect it."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Sequence
from typing import Any

from workflow.averaging.blocks import GradientShape
from workflow.averaging.plans import AllReducePlan, LinkCosts, direct
from workflow.averaging.schemes import IN_PROCESS, GroupSpec, choose_scheme, obstacles
from workflow.averaging.strategies import Averaging, Cheapest, Grid
from workflow.config.schema import ReducerConfig
from workflow.runtime.executor import ActorHandle, actor_index
from workflow.state.journal import Journal
from workflow.training.group import Handshake, Request

ALL_TO_ALL = 64  # aggregators up to which the default schedule is the direct one


class Connector:
    """Forms the groups of a data-parallel run.

    Args:
        config: The reducer section of the config.
        journal: The run's journal.
        averaging: The all-reduce schedule, or None if the individual gradients are needed.
        inline: Whether all ranks are in this process.

    Attributes:
        plan: The current schedule of partial sums, or None for the direct all-reduce.
    """

    def __init__(
        self, config: ReducerConfig, journal: Journal, *, averaging: Averaging | None, inline: bool
    ) -> None:
        self._config, self._journal, self._averaging = config, journal, averaging
        self._inline = inline
        self._shape: GradientShape | None = None
        self.plan: AllReducePlan | None = None

    @property
    def schedule(self) -> str:
        return "direct" if self.plan is None else self.plan.kind

    def handshake(
        self,
        nodes: Sequence[ActorHandle],
        addresses: Sequence[str],
        interfaces: Sequence[str],
        *,
        example: Any,
        step: int,
    ) -> Handshake:
        """Connect learners, followed by any reducers. `example` refers to a micro-batch."""
        learners = [node for node in nodes if node.kind == "learner"]
        interfaces = () if self._inline else interfaces  # this host need not have them
        described = yield Request(
            "describe",
            [
                (address, interfaces, example if node in learners else None, self._shape)
                for node, address in zip(nodes, addresses, strict=True)
            ],
        )
        offered = [capabilities for capabilities, _ in described]
        shape = self._shape = Counter(shape for _, shape in described if shape).most_common(1)[0][0]
        aggregators = nodes[len(learners) :] or learners
        self.plan = self._schedule([actor_index(node.name) for node in aggregators], shape.size)
        rejected = obstacles(
            offered,
            mean=self._averaging is not None and not self._config.votes,
            direct=self.plan is None and self._config.sends == "update",
        )
        scheme = IN_PROCESS if self._inline else choose_scheme(rejected)
        one_host, secret = len({one.machine for one in offered}) == 1, secrets.token_bytes(32)
        members = tuple(actor_index(node.name) for node in nodes) if nodes == learners else ()
        places = [
            GroupSpec(
                scheme=scheme,
                rank=rank,
                size=len(nodes),
                addresses=("127.0.0.1",) if one_host else one.addresses,
                timeout_s=self._config.deadline_s,
                secret=secret,
                members=members,
            )
            for rank, one in enumerate(offered)
        ]
        endpoints = yield Request("listen", [(place, shape) for place in places])
        yield Request("connect", [(endpoints, self.plan)] * len(nodes))
        self._journal.write(
            "reduce/group",
            step=step,
            learners=[node.name for node in nodes],
            scheme=scheme,
            plan=self.schedule,
            rejected={name: why for name, why in rejected.items() if why},
        )

    def _schedule(self, cells: list[int], size: int) -> AllReducePlan | None:
        few = isinstance(self._averaging, Cheapest) and len(cells) <= ALL_TO_ALL
        if self._averaging is not None and not few and len(cells) > 1:
            how = Grid() if isinstance(self._averaging, Cheapest) else self._averaging
            plan = how.plan(cells, size=8 * size, links=LinkCosts())
            if plan.kind != "direct" and not plan.left_out:
                return plan
        return None if self._config.compression is None else direct(cells)
