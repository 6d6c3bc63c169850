"""Choose the transport and the all-reduce schedule of a new group, and connect it."""

from __future__ import annotations

import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.averaging.blocks import GradientShape
from workflow.averaging.plans import AllReducePlan, LinkCosts, Replica, direct
from workflow.averaging.schemes import (
    AUTO,
    COLLECTIVE,
    GLOO_COLLECTIVE,
    IN_PROCESS,
    NCCL,
    Capabilities,
    GroupSpec,
    choose,
    group_specs,
)
from workflow.averaging.strategies import Averaging, Cheapest, Grid
from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, actor_index
from workflow.training.group import Handshake, Request
from workflow.votes.poll import majority

log = logging.getLogger(__name__)

ALL_TO_ALL = 64  # aggregators up to which the default point-to-point schedule is the direct one
FLOAT64_BYTES = 8


@dataclass(frozen=True, kw_only=True)
class Survey:
    """What some ranks offer, by rank, and the scheme that follows from it."""

    nodes: Sequence[ActorHandle]
    offered: Sequence[Capabilities]
    shape: GradientShape
    scheme: str
    rejected: dict[str, str]  # the obstacles of other schemes
    timeout_s: float  # for connecting


class Connector:
    """Forms the groups of a data-parallel run.

    Args:
        driver: The run's shared services.
        config: The run's config.
        averaging: The all-reduce schedule, or None if the individual gradients are needed.
        inline: Whether all ranks are in this process.

    Attributes:
        plan: The current schedule of partial sums, or None for the direct all-reduce.
        replicas: The groups of reducers that each run such a schedule, with `reducer.replicas`.
        on_gpus: Whether all learners of the last group had a GPU.
        on_device: Whether the current group's gradients stay on the GPUs.
        collective: Whether it takes the mean with torch.distributed's all-reduce.
        nccl_worked: Whether NCCL has connected in this run.
    """

    def __init__(
        self, driver: DriverContext, config: Config, *, averaging: Averaging | None, inline: bool
    ) -> None:
        self._config = config.reducer
        self._journal = driver.journal
        self._patience_s = driver.patience_s
        self._averaging = averaging
        self._inline = inline
        self._wanted: str = AUTO if inline else config.cluster.scheme
        self._nccl_error = ""  # why it was given up
        self.nccl_worked = False
        self._tried: str | None = None  # the scheme of the last handshake
        self._must_repeat = config.reducer.votes and config.reducer.tolerance is None
        self.on_gpus = self.on_device = self.collective = False
        self._shape: GradientShape | None = None
        self.plan: AllReducePlan | None = None
        self.replicas: Sequence[Replica] = ()
        self._traced = False

    @property
    def schedule(self) -> str:
        if self.collective:
            return "collective"
        return "direct" if self.plan is None else self.plan.kind

    def follow_tracing(self, traced: bool) -> bool:
        """Note whether the next block is traced, and return whether it needs another group.

        Partial sums do not show who falsified them, so replicas use the direct all-reduce then.
        """
        changed = traced != self._traced
        self._traced = traced
        return changed and self._averaging is not None and self._config.replicas > 1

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
        survey = yield from self.survey(nodes, addresses, interfaces, example)
        if self._must_repeat:
            yield from self._check_repeatability(nodes, example)
        places = self.places(survey, range(len(nodes)))
        endpoints = yield Request("listen", [(place, survey.shape) for place in places], alike=True)
        yield Request("connect", [(endpoints, self.plan, self.replicas)] * len(nodes), alike=True)
        self.nccl_worked |= self.uses_nccl and len(nodes) > 1
        learners = sum(node.kind == "learner" for node in nodes)
        devices = [offered.device for offered in survey.offered[:learners]]
        hardware = {"scheme": survey.scheme, "devices": devices}
        self._journal.write(
            "reduce/group",
            step=step,
            learners=[node.name for node in nodes],
            plan=self.schedule,
            rejected=survey.rejected,
            **hardware,
        )
        return hardware

    def survey(
        self,
        nodes: Sequence[ActorHandle],
        addresses: Sequence[str],
        interfaces: Sequence[str],
        example: Any,
    ) -> Generator[Request, list[Any], Survey]:
        """Ask the ranks what they offer, and choose the schedule and the scheme."""
        learners = [node for node in nodes if node.kind == "learner"]
        interfaces = () if self._inline else interfaces  # this host need not have them
        described = yield Request(
            "describe",
            [
                (address, interfaces, example if node in learners else None, self._shape)
                for node, address in zip(nodes, addresses, strict=True)
            ],
            alike=True,
        )
        offered = [rank.capabilities for rank in described]
        self.on_gpus = all(rank.gpu for rank in offered[: len(learners)])
        shapes = Counter(rank.shape for rank in described if rank.shape)
        shape = self._shape = shapes.most_common(1)[0][0]
        aggregators = nodes[len(learners) :] or learners
        cells = [actor_index(node.name) for node in aggregators]
        scheme, rejected = self._choose(
            offered, cells, shape, among_learners=len(nodes) == len(learners)
        )
        timeout_s = self._patience_s if scheme == NCCL else self._config.timeout_s
        return Survey(
            nodes=nodes,
            offered=offered,
            shape=shape,
            scheme=scheme,
            rejected=rejected,
            timeout_s=timeout_s,
        )

    def _choose(
        self,
        offered: Sequence[Capabilities],
        cells: list[int],
        shape: GradientShape,
        *,
        among_learners: bool,
    ) -> tuple[str, dict[str, str]]:
        """Set the schedule. Return the scheme, and the obstacles of the others."""
        mean = self._averaging is not None and among_learners and not self._config.votes
        first_rank = len(offered) - len(cells)
        self._set_schedule(cells, shape.size, first_rank=first_rank, many=False)
        dense = self.plan is None and self._config.sends == "update"
        scheme, rejected = choose(offered, self._wanted, mean=mean, direct=dense)
        if scheme == NCCL and self._nccl_error:
            scheme = GLOO_COLLECTIVE
            rejected[NCCL] = f"it could not connect: {self._nccl_error}"
        sums = GLOO_COLLECTIVE not in rejected
        inline_gpu = self._inline and sums and all(rank.gpu for rank in offered)
        if len(cells) > ALL_TO_ALL and not (scheme in COLLECTIVE or inline_gpu):
            self._set_schedule(cells, shape.size, first_rank=first_rank, many=True)
            dense = dense and self.plan is None
            scheme, rejected = choose(offered, self._wanted, mean=mean, direct=dense)
        scheme = self._tried = IN_PROCESS if self._inline else scheme
        self.on_device = scheme == NCCL or inline_gpu
        self.collective = self.on_device or scheme in COLLECTIVE
        return scheme, rejected

    def places(self, survey: Survey, ranks: Sequence[int]) -> list[GroupSpec]:
        """Return the places in a new group of some of the surveyed ranks."""
        nodes = [survey.nodes[rank] for rank in ranks]
        only_learners = all(node.kind == "learner" for node in nodes)
        return group_specs(
            [survey.offered[rank] for rank in ranks],
            survey.scheme,
            timeout_s=survey.timeout_s,
            secret=secrets.token_bytes(32),
            members=tuple(actor_index(node.name) for node in nodes) if only_learners else (),
            on_device=self.on_device,
        )

    @property
    def uses_nccl(self) -> bool:
        """Whether the last handshake chose NCCL."""
        return self._tried == NCCL

    def give_up_nccl(self, why: str) -> bool:
        """Use Gloo from now on, or return False if the config demands NCCL."""
        if self._wanted != AUTO:
            return False
        self._nccl_error = why
        log.warning(
            "NCCL cannot connect (%s). Using Gloo, which copies every gradient through host "
            "memory. Run `billow doctor` with NCCL_DEBUG=INFO to find the cause.",
            why,
        )
        return True

    def _check_repeatability(
        self, nodes: Sequence[ActorHandle], example: Any
    ) -> Generator[Request, list[Any], None]:
        """Refuse exact votes if most learners cannot repeat their own gradient."""
        is_learner = [node.kind == "learner" for node in nodes]
        arguments = [(example if learner else None,) for learner in is_learner]
        found = yield Request("repeat", arguments, alike=True)
        self._must_repeat = False
        problems = [why for why in found if why]
        if 2 * len(problems) > sum(is_learner):
            raise ConfigError(
                f"reducer.redundancy: votes compare gradients bit for bit, but {problems[0]}. Set "
                "reducer.tolerance, for example to 1e-4."
            )

    def _set_schedule(self, cells: list[int], size: int, *, first_rank: int, many: bool) -> None:
        """Plan the sums of `size` values on the aggregators, given their indices in rank order."""
        if self._config.replicas > 1:
            self.replicas = self._schedule_replicas(cells, size, first_rank)
            self.plan = self.replicas[0].plan if self.replicas else None
        else:
            self.plan = self._schedule(cells, size, many=many)

    def _schedule(self, cells: list[int], size: int, *, many: bool) -> AllReducePlan | None:
        """Return the plan for some aggregators, or None for the direct all-reduce."""
        averaging = self._averaging
        if averaging is None:
            return None
        if many and isinstance(averaging, Cheapest):
            averaging = Grid()
        if len(cells) > 1 and not isinstance(averaging, Cheapest):
            plan = averaging.plan(cells, size=FLOAT64_BYTES * size, links=LinkCosts())
            if plan.kind != "direct" and not plan.left_out:
                return plan
        return None if self._config.compression is None else direct(cells)

    def _schedule_replicas(self, indices: list[int], size: int, first_rank: int) -> list[Replica]:
        """Return a plan for each replica's present reducers, or none for the direct all-reduce."""
        ranks: dict[int, dict[int, int]] = defaultdict(dict)  # by replica and cell
        for rank, index in enumerate(indices, first_rank):
            replica, cell = divmod(index, self._config.count)
            ranks[replica][cell] = rank
        if self._traced or len(ranks) < majority(self._config.replicas):
            return []
        replicas = []
        for by_cell in ranks.values():
            cells = sorted(by_cell)
            plan = self._schedule(cells, size, many=False) or direct(cells)
            replicas.append(Replica(plan, tuple(by_cell[cell] for cell in plan.members)))
        # The first one names the schedule in the journal.
        replicas.sort(key=lambda replica: replica.plan.kind == "direct")
        return [] if replicas[0].plan.kind == "direct" else replicas
