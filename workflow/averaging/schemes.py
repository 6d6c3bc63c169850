"""Choose how learners exchange gradients from what their machines offer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

NCCL, SHARED_MEMORY, MULTI_LINK, GLOO = "nccl", "shared_memory", "multi_link", "gloo"
IN_PROCESS = "in_process"  # for inline runs


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """What one learner's process can use.

    Attributes:
        machine: Equal for processes that share a kernel and a network namespace.
        addresses: Addresses at which other machines reach it, one per interface in use.
        gpu: Identifier of its GPU, or "" if it computes on the CPU.
        nccl: Whether its PyTorch build includes NCCL.
    """

    machine: str
    addresses: tuple[str, ...]
    gpu: str = ""
    nccl: bool = False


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


def obstacles(learners: Sequence[Capabilities], *, mean: bool, direct: bool) -> Mapping[str, str]:
    """Return why each scheme cannot be used, or "" if it can, in order of preference.

    Args:
        learners: The members of the group.
        mean: Whether the update is a plain mean, which needs no copy in host memory.
        direct: Whether dense gradients go straight to the learners that aggregate them.
    """
    gpus = {one.gpu for one in learners}
    one_host = len({one.machine for one in learners}) == 1
    several_links = all(len(one.addresses) > 1 for one in learners)
    requirements = {
        NCCL: {
            "not every learner has a GPU": "" not in gpus,
            "learners share a GPU": len(gpus) == len(learners),
            "PyTorch was built without NCCL": all(one.nccl for one in learners),
            "the configured aggregation runs on the CPU": mean and direct,
            "it would not survive the loss of a link": one_host or not several_links,
        },
        SHARED_MEMORY: {
            "the learners are on several hosts": one_host,
            "it carries only the direct all-reduce of dense gradients": direct,
        },
        MULTI_LINK: {
            "the learners are on one host": not one_host,
            "cluster.interfaces lists fewer than two": several_links,
        },
        GLOO: {},
    }
    return {
        scheme: next((why for why, met in needs.items() if not met), "")
        for scheme, needs in requirements.items()
    }


def choose_scheme(rejected: Mapping[str, str]) -> str:
    """Return the preferred scheme that has no obstacle."""
    return next(scheme for scheme, why in rejected.items() if not why)
