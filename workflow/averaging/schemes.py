"""Choose how learners exchange gradients from what their machines offer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.errors import ConfigError

NCCL = "nccl"
SHARED_MEMORY = "shared_memory"
MULTI_LINK = "multi_link"
GLOO = "gloo"
GLOO_COLLECTIVE = "gloo_collective"
COLLECTIVE = (NCCL, GLOO_COLLECTIVE)  # these use the collectives of torch.distributed
IN_PROCESS = "in_process"  # for inline runs
AUTO = "auto"
# Obstacles that only rank the schemes, and do not rule out one that the user chose.
ONE_HOST = "the learners are on one host"
FEW_LINKS = "cluster.interfaces lists fewer than two"
WHOLE_GRADIENTS = "the rule needs whole gradients, which would fill the memory of a GPU"


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """What one learner's process can use.

    Attributes:
        machine: Equal for processes that share a kernel and a network namespace.
        addresses: Addresses at which other machines reach it, one per interface in use.
        gpu: Identifier of its GPU, or "" if it computes on the CPU.
        nccl: Whether its PyTorch build includes NCCL.
        device: Where it computes, for display.
        tampers: Whether it simulates an attack on the exchange of gradients.
    """

    machine: str
    addresses: tuple[str, ...]
    gpu: str = ""
    nccl: bool = False
    device: str = "CPU"
    tampers: bool = False


@dataclass(frozen=True, kw_only=True)
class GroupSpec:
    """One learner's place in a group. Peers prove membership with the `secret`."""

    scheme: str
    rank: int
    size: int
    addresses: tuple[str, ...]  # to listen on
    timeout_s: float
    secret: bytes = field(repr=False)
    members: tuple[int, ...] = ()  # the learners' indices by rank, for telemetry
    on_device: bool = False  # whether the gradients stay on the GPUs

    @property
    def collective(self) -> bool:
        """Whether the group uses `Transport.all_reduce` and `all_gather`, which relay values."""
        return self.scheme in COLLECTIVE or self.on_device


def obstacles(
    learners: Sequence[Capabilities], *, direct: bool = True, no_collectives: str = ""
) -> Mapping[str, str]:
    """Return why each scheme cannot be used, or "" if it can, in order of preference.

    Args:
        learners: The members of the group.
        direct: Whether dense gradients go straight to the learners that aggregate them.
        no_collectives: Why their aggregation rules out the COLLECTIVE schemes, if it does.
    """
    gpus = {learner.gpu for learner in learners}
    one_host = len({learner.machine for learner in learners}) == 1
    several_links = all(len(learner.addresses) > 1 for learner in learners)
    requirements = {
        NCCL: {
            "not every learner has a GPU": "" not in gpus,
            "learners share a GPU": len(gpus) == len(learners),
            "PyTorch was built without NCCL": all(learner.nccl for learner in learners),
            no_collectives: not no_collectives,
        },
        SHARED_MEMORY: {
            "the learners are on several hosts": one_host,
            "it carries only the direct all-reduce of dense gradients": direct,
        },
        MULTI_LINK: {
            ONE_HOST: not one_host,
            FEW_LINKS: several_links,
        },
        GLOO: {},
        GLOO_COLLECTIVE: {no_collectives: not no_collectives},
    }
    return {
        scheme: next((why for why, met in needs.items() if not met), "")
        for scheme, needs in requirements.items()
    }


def choose_scheme(rejected: Mapping[str, str]) -> str:
    """Return the preferred scheme that has no obstacle."""
    return next(scheme for scheme, why in rejected.items() if not why)


def choose(
    learners: Sequence[Capabilities], wanted: str, *, direct: bool = True, no_collectives: str = ""
) -> tuple[str, dict[str, str]]:
    """Return the scheme for the setting `wanted`, and the obstacles of those that have one.

    Raises:
        ConfigError: These learners cannot use the wanted scheme.
    """
    found = obstacles(learners, direct=direct, no_collectives=no_collectives)
    scheme = choose_scheme(found) if wanted == AUTO else wanted
    if found[scheme] not in ("", ONE_HOST, FEW_LINKS, WHOLE_GRADIENTS):
        raise ConfigError(f"cluster.scheme: {scheme} cannot be used, because {found[scheme]}.")
    return scheme, {name: why for name, why in found.items() if why and name != scheme}


def group_specs(learners: Sequence[Capabilities], scheme: str, **shared: Any) -> list[GroupSpec]:
    """Return each member's place. NCCL keeps its first interface, so it never gets loopback."""
    local = len({learner.machine for learner in learners}) == 1 and scheme != NCCL
    return [
        GroupSpec(
            scheme=scheme,
            rank=rank,
            size=len(learners),
            addresses=("127.0.0.1",) if local else learner.addresses,
            **shared,
        )
        for rank, learner in enumerate(learners)
    ]
