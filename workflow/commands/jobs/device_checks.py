"""Try the model on each GPU of a Ray cluster, and time an all-reduce between GPUs or nodes."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from workflow.averaging.exchange import Aggregation, choose_exchange
from workflow.averaging.schemes import (
    AUTO,
    GLOO_COLLECTIVE,
    NCCL,
    Capabilities,
    choose,
    group_specs,
)
from workflow.commands.jobs.findings import Finding, results_of
from workflow.config.loader import Config
from workflow.driver.checks.dry_run import Sizes, find_sample, step_on_gpu
from workflow.driver.planning.plan import plan
from workflow.errors import BillowError, ConfigError
from workflow.runtime.executor import ActorHandle
from workflow.runtime.placement import ClusterNode
from workflow.runtime.ray_executor import RayExecutor

VALUES = 2**23  # of the all-reduce
CONNECT_S = 60.0
SHOWN_ERRORS = 3


def start_probe(**arguments: Any) -> Any:
    """Build a `RankProbe`. Only the actor imports PyTorch."""
    from learners.peers.probe import RankProbe

    return RankProbe(**arguments)


def check_devices(
    executor: RayExecutor, nodes: Sequence[ClusterNode], config: Config | None
) -> Iterator[Finding]:
    """Start a rank on each GPU or, if the learners would use none, on each node."""
    cpu = config is not None and config.stays_on_cpu
    places = [] if cpu else [node for node in nodes for _ in range(int(node.gpus))]
    gpu, places = bool(places), places or list(nodes)
    if not gpu and len(places) < 2:
        return
    if gpu:
        executor.share_gpus("rank", len(places))
    arguments, interfaces = (
        {"size": VALUES, "gpu": gpu},
        config.cluster.interfaces if config else [],
    )
    ranks = [
        executor.start(f"rank-{i}", "rank", start_probe, arguments, on=node)[0]
        for i, node in enumerate(places)
    ]
    calls = [
        executor.call(rank, "describe", node.address, interfaces)
        for rank, node in zip(ranks, places, strict=True)
    ]
    described = results_of(executor, calls)
    for node, (passed, found) in zip(places, described, strict=True):
        if gpu or not passed:
            text = f"{found.device} computes" if passed else found
            yield Finding(node.host, "GPU" if gpu else "all-reduce", passed, text)
    if gpu and config is not None and not config.learners.stages:
        sound = [i for i, (passed, _) in enumerate(described) if passed]
        names = [(places[i].host, described[i][1].device) for i in sound]
        yield from _model_steps(executor, [ranks[i] for i in sound], names, config)
    if len(ranks) > 1 and all(passed for passed, _ in described):
        wanted = config.cluster.scheme if config else AUTO
        hosts = len({node.id for node in places})
        among = f"{len(ranks)} {'GPUs' if gpu else 'CPU ranks'} on {hosts} node{'s' * (hosts > 1)}"
        offered = [found for _, found in described]
        yield from _all_reduces(executor, ranks, offered, wanted, among, _aggregation(config))


def _aggregation(config: Config | None) -> Aggregation | None:
    """Return that of a config whose learners each hold the whole model."""
    if config is None or config.learners.stages:
        return None
    try:
        return plan(config).aggregation
    except BillowError:  # the check of the config reports it
        return None


def _model_steps(
    executor: RayExecutor,
    ranks: Sequence[ActorHandle],
    names: Sequence[tuple[str, str]],
    config: Config,
) -> Iterator[Finding]:
    """Take a step of the config's model on each GPU, given each one's host and name."""
    try:
        built = plan(config)
        sample, obstacle = find_sample(built, Sizes())
    except BillowError as e:
        yield Finding("cluster", "model", False, str(e))
        return
    if sample is None:
        yield Finding("cluster", "model", True, f"not tried, because {obstacle}")
        return
    calls = [executor.call(rank, "call", partial(step_on_gpu, built, sample)) for rank in ranks]
    for (host, device), (passed, text) in zip(names, results_of(executor, calls), strict=True):
        yield Finding(host, "model", passed, f"{device}: {text}")


def _all_reduces(
    executor: RayExecutor,
    ranks: Sequence[ActorHandle],
    offered: Sequence[Capabilities],
    wanted: str,
    among: str,
    aggregation: Aggregation | None = None,
) -> Iterator[Finding]:
    """Try the exchange that a run with this aggregation would choose, or else that of the mean."""
    robust = aggregation is not None and not aggregation.is_mean
    try:
        if aggregation is None:
            scheme, _ = choose(offered, wanted)
        else:
            cells = range(len(ranks))
            scheme = choose_exchange(aggregation, offered, cells, size=VALUES, wanted=wanted).scheme
    except ConfigError as e:
        yield Finding("cluster", "all-reduce", False, str(e))
        return

    def attempt(tested: str, when: str = "") -> Finding:
        shared = {"timeout_s": CONNECT_S, "secret": secrets.token_bytes(32)}
        specs = group_specs(offered, tested, on_device=tested == NCCL, **shared)
        places = zip(ranks, specs, strict=True)
        calls = [executor.call(rank, "listen", spec, robust) for rank, spec in places]
        results = results_of(executor, calls)
        if all(passed for passed, _ in results):
            endpoints = [endpoint for _, endpoint in results]
            calls = [executor.call(rank, "all_reduce", endpoints) for rank in ranks]
            results = results_of(executor, calls)
            done = [rank for rank, (passed, _) in zip(ranks, results, strict=True) if passed]
            results_of(executor, [executor.call(rank, "leave") for rank in done])
        purpose = ", for a robust rule" if robust else ""
        what = f"{tested} between {among}{purpose}{when}"
        if errors := Counter(why for passed, why in results if not passed):
            # The first rank to fail knows the cause, and the others only that it has left.
            rarest = sorted(errors, key=errors.__getitem__)[:SHOWN_ERRORS]
            return Finding("cluster", "all-reduce", False, f"{what}: {'; '.join(rarest)}")
        size, took_s = 4 * VALUES, max(took_s for _, took_s in results)
        text = f"{what}: {size // 2**20} MiB at {size / took_s / 1e9:.3g} GB/s"
        return Finding("cluster", "all-reduce", True, text)

    first = attempt(scheme)
    yield first
    if scheme == NCCL:  # each attempt ends by aborting its communicator, as a recovery does
        yield attempt(NCCL, " after an abort") if first.passed else attempt(GLOO_COLLECTIVE)
