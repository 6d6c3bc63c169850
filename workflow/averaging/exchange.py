"""Choose how the ranks of a group exchange their gradients.

`Aggregation` has what the config says, and `choose_exchange` adds what the machines offer. The
*scheme* carries the messages, and the *method* is what the ranks do with them.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.averaging import schemes
from workflow.averaging.plans import AllReducePlan, LinkCosts, Replica, direct
from workflow.averaging.strategies import Averaging, Cheapest, Direct, Grid
from workflow.averaging.traits import Division, RuleTraits
from workflow.data.protocols import Compression, Rule
from workflow.votes.poll import majority

ALL_TO_ALL = 64  # aggregators up to which the default point-to-point schedule is the direct one
GATHERED_VALUES = 2**15  # in all gradients of a step, up to which one exchange is faster than two
FLOAT64_BYTES = 8


class Method(enum.Enum):
    """Each is a `learners.peers.reduction.Reduction`."""

    SOLE = enum.auto()  # one learner takes the mean of its own gradients
    COLLECTIVE_MEAN = enum.auto()  # the all-reduce of torch.distributed
    GATHERED_MEAN = enum.auto()  # each learner of one host receives all gradients
    DIRECT = enum.auto()  # each aggregator applies the rule to a chunk of all gradients
    SCHEDULED = enum.auto()  # partial sums, as in a ring
    PLUGIN = enum.auto()  # a reducer calls the `reducer.use` class with whole gradients
    SHARDED_PLUGIN = enum.auto()  # each calls it with a chunk


@dataclass(frozen=True, kw_only=True)
class Aggregation:
    """How a run aggregates its gradients.

    Attributes:
        rule: Aggregation rule.
        gradients: The most gradients in a step, over all learners.
        voting: Whether several learners compute each gradient.
        exact: Whether their gradients must be bitwise equal.
        averaging: The schedule of partial sums that the config asks for.
        compression: Sparsifies the gradients.
        gram_chunks: See `DirectAllReduce`.
        momentum: `reducer.momentum`.
        reducers: How many share the work, or 0 if the learners aggregate.
        replicas: How many such groups of reducers there are.
        plugin: Whether the reducers call a `reducer.use` class.
        division: How they share its work.
        sends_weights: Whether the aggregators also run the optimizer.
        optimizer: The optimizer plug-in, for their shards of it.
        threads: Number of torch threads, for the same.
        attacks: Whether any rank simulates an attack.
    """

    rule: Rule
    gradients: int
    voting: bool = False
    exact: bool = False
    averaging: Averaging = field(default_factory=Cheapest)
    compression: Compression | None = None
    gram_chunks: int = 1
    momentum: float = 0.0
    reducers: int = 0
    replicas: int = 1
    plugin: bool = False
    division: Division = Division.ANY_CHUNK
    sends_weights: bool = False
    optimizer: Any = None
    threads: int = 1
    attacks: bool = False

    @property
    def is_mean(self) -> bool:
        return RuleTraits.of(self.rule).of_sums

    @property
    def asks_for_sums(self) -> bool:
        """Whether the config has a setting under which no rank sees the individual gradients."""
        scheduled = not isinstance(self.averaging, Cheapest | Direct)
        return scheduled or self.compression is not None

    @property
    def allows_sums(self) -> bool:
        """Votes and replicas compare the individual gradients, unless the config asks for sums."""
        compares = self.voting or self.replicas > 1
        return self.is_mean and not self.plugin and (self.asks_for_sums or not compares)

    @property
    def needs_checksums(self) -> bool:
        """Whether messages need them, because the ranks trust each other and compare no digests."""
        trusted = bool(self.reducers) or (self.is_mean and not self.voting)
        return trusted and self.replicas == 1

    @property
    def is_plain_mean(self) -> bool:
        """Whether the learners themselves take the mean, without votes or attacks."""
        return self.is_mean and not (self.voting or self.reducers or self.plugin or self.attacks)


@dataclass(frozen=True, kw_only=True)
class Exchange:
    """How one group exchanges its gradients.

    Attributes:
        scheme: Its transport.
        rejected: The obstacles of other schemes.
        method: What its ranks do in a step.
        collective: See `GroupSpec.collective`.
        on_device: Whether the gradients stay on the GPUs.
        plan: The schedule of partial sums, if any.
        replicas: The groups of reducers that each run such a schedule, with `reducer.replicas`.
    """

    scheme: str = ""
    rejected: dict[str, str] = field(default_factory=dict)
    method: Method = Method.DIRECT
    collective: bool = False
    on_device: bool = False
    plan: AllReducePlan | None = None
    replicas: Sequence[Replica] = ()

    @property
    def is_collective_mean(self) -> bool:
        return self.collective and self.method is not Method.DIRECT

    @property
    def schedule(self) -> str:
        """Its name in the journal."""
        if self.is_collective_mean:
            return "collective"
        return "direct" if self.plan is None else self.plan.kind


def choose_exchange(
    aggregation: Aggregation,
    offered: Sequence[schemes.Capabilities],
    cells: Sequence[int],
    *,
    size: int,
    wanted: str,
    traced: bool = False,
    nccl_error: str = "",
) -> Exchange:
    """Return the exchange for a new group.

    Args:
        aggregation: The run's settings.
        offered: What each rank can use. The aggregators come last.
        cells: The indices of those actors.
        size: Values per gradient.
        wanted: `cluster.scheme`, or IN_PROCESS for an inline run.
        traced: Whether the next steps must show who falsified a value, which sums do not.
        nccl_error: Why NCCL was given up, if it was.

    Raises:
        ConfigError: These ranks cannot use the wanted scheme.
    """
    inline = wanted == schemes.IN_PROCESS
    wanted = schemes.AUTO if inline else wanted
    replicas: Sequence[Replica] = ()
    if aggregation.replicas > 1:
        first_rank = len(offered) - len(cells)
        replicas = () if traced else _schedule_replicas(aggregation, cells, size, first_rank)
        plan = replicas[0].plan if replicas else None
    else:
        plan = _schedule(aggregation, cells, size, many=False)

    def choose_scheme() -> tuple[str, dict[str, str]]:
        dense = plan is None and not aggregation.sends_weights
        obstacle = _why_no_collectives(aggregation, offered, dense=dense)
        return schemes.choose(offered, wanted, direct=dense, no_collectives=obstacle)

    scheme, rejected = choose_scheme()
    if scheme == schemes.NCCL and nccl_error:
        scheme = schemes.GLOO_COLLECTIVE
        rejected[schemes.NCCL] = f"it could not connect: {nccl_error}"
    allows_collectives = schemes.GLOO_COLLECTIVE not in rejected
    inline_gpu = inline and allows_collectives and all(rank.gpu for rank in offered)
    collective = scheme in schemes.COLLECTIVE or inline_gpu
    if len(cells) > ALL_TO_ALL and aggregation.replicas == 1 and not collective:
        plan = _schedule(aggregation, cells, size, many=True)
        scheme, rejected = choose_scheme()
    scheme = schemes.IN_PROCESS if inline else scheme
    method = method_of(
        aggregation,
        scheme,
        collective=collective,
        scheduled=plan is not None,
        ranks=len(offered),
        size=size,
    )
    return Exchange(
        scheme=scheme,
        rejected=rejected,
        method=method,
        collective=collective,
        on_device=scheme == schemes.NCCL or inline_gpu,
        plan=plan,
        replicas=replicas,
    )


def method_of(
    aggregation: Aggregation,
    scheme: str,
    *,
    collective: bool,
    scheduled: bool,
    ranks: int,
    size: int,
) -> Method:
    """Return the method that follows from a group's scheme and schedule; see `Exchange`."""
    if ranks == 1 and aggregation.is_plain_mean and not scheduled:
        return Method.SOLE
    if collective and aggregation.is_mean:
        return Method.COLLECTIVE_MEAN
    if scheduled:
        return Method.SCHEDULED
    if aggregation.division is Division.FIXED_CHUNKS:
        return Method.SHARDED_PLUGIN
    if aggregation.plugin:
        return Method.PLUGIN
    is_small = size * aggregation.gradients <= GATHERED_VALUES
    if aggregation.is_plain_mean and scheme == schemes.SHARED_MEMORY and is_small:
        return Method.GATHERED_MEAN
    return Method.DIRECT


def _why_no_collectives(
    aggregation: Aggregation, offered: Sequence[schemes.Capabilities], *, dense: bool
) -> str:
    """Return why the gradients must pass through the hosts' own transports, or ""."""
    tampers = any(rank.tampers for rank in offered)
    obstacles = {
        "reducers aggregate on the CPU": bool(aggregation.reducers),
        "votes compare the gradients on the CPU": aggregation.voting,
        "it carries only the direct all-reduce of dense gradients": not dense,
        "the collective mean has no aggregator to attack": aggregation.is_mean and tampers,
        schemes.WHOLE_GRADIENTS: not RuleTraits.of(aggregation.rule).is_divisible,
    }
    return next((why for why, applies in obstacles.items() if applies), "")


def _schedule(
    aggregation: Aggregation, cells: Sequence[int], size: int, *, many: bool
) -> AllReducePlan | None:
    """Return the plan for some aggregators, or None for the direct all-reduce."""
    if not aggregation.allows_sums:
        return None
    averaging = aggregation.averaging
    if many and isinstance(averaging, Cheapest):
        averaging = Grid()
    if len(cells) > 1 and not isinstance(averaging, Cheapest):
        plan = averaging.plan([*cells], size=FLOAT64_BYTES * size, links=LinkCosts())
        if plan.kind != "direct" and not plan.left_out:
            return plan
    return None if aggregation.compression is None else direct([*cells])


def _schedule_replicas(
    aggregation: Aggregation, indices: Sequence[int], size: int, first_rank: int
) -> list[Replica]:
    """Return a plan for each replica's present reducers, or none for the direct all-reduce."""
    ranks: dict[int, dict[int, int]] = defaultdict(dict)  # by replica and cell
    for rank, index in enumerate(indices, first_rank):
        replica, cell = divmod(index, aggregation.reducers)
        ranks[replica][cell] = rank
    if len(ranks) < majority(aggregation.replicas):
        return []
    replicas = []
    for by_cell in ranks.values():
        cells = sorted(by_cell)
        plan = _schedule(aggregation, cells, size, many=False) or direct(cells)
        replicas.append(Replica(plan, tuple(by_cell[cell] for cell in plan.members)))
    # The first one names the schedule in the journal.
    replicas.sort(key=lambda replica: replica.plan.kind == "direct")
    return [] if replicas[0].plan.kind == "direct" else replicas
