"""Ask the ranks of a new group what they offer, and connect them."""

from __future__ import annotations

import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any

from workflow.averaging.blocks import GradientShape
from workflow.averaging.exchange import Aggregation, Exchange, choose_exchange
from workflow.averaging.schemes import AUTO, IN_PROCESS, NCCL, Capabilities, GroupSpec, group_specs
from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, actor_index
from workflow.training.group import Handshake, Request
from workflow.training.membership.weight_agreement import EQUAL_ROUNDING

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Survey:
    """What some ranks offer, by rank, and the exchange that follows from it."""

    nodes: Sequence[ActorHandle]
    offered: Sequence[Capabilities]
    shape: GradientShape
    exchange: Exchange
    environments: frozenset[str]  # the fingerprints of the learners
    timeout_s: float  # for connecting


class Connector:
    """Forms the groups of a data-parallel run.

    Args:
        driver: The run's shared services.
        config: The run's config.
        aggregation: Its settings for the gradients.
        inline: Whether all ranks are in this process.

    Attributes:
        exchange: That of the last group.
        on_gpus: Whether all its learners had a GPU.
        nccl_worked: Whether NCCL has connected in this run.
        doubts_optimizer: Whether the next handshake must try it, because weights have diverged.
    """

    def __init__(
        self, driver: DriverContext, config: Config, *, aggregation: Aggregation, inline: bool
    ) -> None:
        self._config = config.reducer
        self._journal = driver.journal
        self._patience_s = driver.patience_s
        self._aggregation = aggregation
        self._inline = inline
        self._wanted: str = IN_PROCESS if inline else config.cluster.scheme
        self._nccl_error = ""  # why it was given up
        self.nccl_worked = False
        self.doubts_optimizer = False
        self._must_repeat = config.reducer.votes and config.reducer.tolerance is None
        self.on_gpus = False
        self.exchange = Exchange()
        self._shape: GradientShape | None = None
        self._traced = False
        self._optimizer = config.learners.optimizer.get("use")
        self._compatible: frozenset[str] = frozenset()  # environments that passed a trial together

    def follow_tracing(self, traced: bool) -> bool:
        """Note whether the next block is traced, and return whether it needs another group.

        Partial sums do not show who falsified them, so replicas use the direct all-reduce then.
        """
        changed = traced != self._traced
        self._traced = traced
        return changed and self._aggregation.allows_sums and self._config.replicas > 1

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
        needs_trial = self.doubts_optimizer or not self._round_alike(survey.environments)
        if needs_trial and not self._aggregation.sends_weights:
            yield from self._check_rounding(survey)
        self.doubts_optimizer = False
        places = self.places(survey, range(len(nodes)))
        endpoints = yield Request("listen", [(place, survey.shape) for place in places], alike=True)
        exchange = survey.exchange
        arguments = endpoints, exchange.plan, exchange.replicas
        yield Request("connect", [arguments] * len(nodes), alike=True)
        self.nccl_worked |= self.uses_nccl and len(nodes) > 1
        learners = sum(node.kind == "learner" for node in nodes)
        devices = [offered.device for offered in survey.offered[:learners]]
        hardware = {"scheme": exchange.scheme, "devices": devices}
        self._journal.write(
            "reduce/group",
            step=step,
            learners=[node.name for node in nodes],
            plan=exchange.schedule,
            rejected=exchange.rejected,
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
        """Ask the ranks what they offer, and choose the exchange."""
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
        self.exchange = choose_exchange(
            self._aggregation,
            offered,
            cells,
            size=shape.size,
            wanted=self._wanted,
            traced=self._traced,
            nccl_error=self._nccl_error,
        )
        timeout_s = self._patience_s if self.uses_nccl else self._config.timeout_s
        return Survey(
            nodes=nodes,
            offered=offered,
            shape=shape,
            exchange=self.exchange,
            environments=frozenset(rank.environment for rank in described[: len(learners)]),
            timeout_s=timeout_s,
        )

    def places(self, survey: Survey, ranks: Sequence[int]) -> list[GroupSpec]:
        """Return the places in a new group of some of the surveyed ranks."""
        nodes = [survey.nodes[rank] for rank in ranks]
        only_learners = all(node.kind == "learner" for node in nodes)
        return group_specs(
            [survey.offered[rank] for rank in ranks],
            survey.exchange.scheme,
            timeout_s=survey.timeout_s,
            secret=secrets.token_bytes(32),
            members=tuple(actor_index(node.name) for node in nodes) if only_learners else (),
            on_device=survey.exchange.on_device,
        )

    @property
    def uses_nccl(self) -> bool:
        """Whether the last handshake chose NCCL."""
        return self.exchange.scheme == NCCL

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
    ) -> Generator[Request, list[Any]]:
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

    def _round_alike(self, environments: frozenset[str]) -> bool:
        return len(environments) == 1 or environments <= self._compatible

    def _check_rounding(self, survey: Survey) -> Generator[Request, list[Any]]:
        """Refuse learners whose weights would differ after an update, although none is faulty."""
        trial = Request("try_optimizer", [()] * len(survey.nodes), alike=True)
        digests = yield trial
        kinds = defaultdict(list)
        for node, offered, digest in zip(survey.nodes, survey.offered, digests, strict=True):
            if digest:
                kinds[digest].append(f"{node.name} ({offered.device} on {node.host})")
        if len(kinds) > 1:
            self._require_repeated(digests, (yield trial))
        if len(kinds) > 1 and not self._round_alike(survey.environments):
            first, second, *_ = (learners[0] for learners in kinds.values())
            raise ConfigError(
                f"learners.optimizer: {self._optimizer} rounds differently on {first} and "
                f"{second}, because their processors or software differ. No learner is faulty, "
                f"but their weights would diverge. {EQUAL_ROUNDING}"
            )
        self._compatible = survey.environments

    def _require_repeated(self, digests: Sequence[str], again: Sequence[str]) -> None:
        """Refuse an optimizer with which most learners cannot repeat their own trial."""
        repeats = [one == other for one, other in zip(digests, again, strict=True) if one and other]
        if 2 * sum(repeats) < len(repeats):
            raise ConfigError(
                f"learners.optimizer: {self._optimizer} gives different results for the same "
                "gradients on one learner, so the learners' weights diverge. No learner is faulty. "
                "A decomposition of matrices can cause that, as on ROCm before 7.0. Train with "
                "one learner, or set learners.optimizer.use=learners.optimizers:Adam and "
                "learners.optimizer.lr=0.003 in a new run."
            )
