"""Run actors on Ray, each in its own process.

Ray's automatic restarts are disabled, because a restarted actor loses its state. The run replaces
lost actors itself and restores their state.
"""

from __future__ import annotations

import logging
import math
import os
import pickle
import re
import shutil
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
import ray.cloudpickle
import ray.exceptions
from ray.experimental import get_local_object_locations
from ray.util.metrics import Counter

from workflow.config.member_hosting import actors_compute
from workflow.data.arrays.stored import Source
from workflow.data.recipes import invoke
from workflow.errors import (
    MISPLACED,
    ClusterLost,
    ConfigError,
    DeliberateLoss,
    MachineLimit,
    NodeLost,
    PayloadLost,
    StartRefused,
)
from workflow.monitor.diagnosis import activity
from workflow.runtime import memory, ray_start
from workflow.runtime.executor import (
    ActorFuture,
    ActorHandle,
    Exclusion,
    ProcessInfo,
    RefItem,
    SharedArgument,
    describe_process,
    flatten,
    pause_polling,
    unflatten,
)
from workflow.runtime.failed_starts import StartingActors
from workflow.runtime.head_monitor import HeadMonitor
from workflow.runtime.node_helpers import COPIES, NodeHelpers
from workflow.runtime.node_monitor import NodeMonitor
from workflow.runtime.placement import (
    PAIRED,
    READERS,
    ROLE,
    SHARED,
    TRAINING,
    ClusterNode,
    Placer,
    default_gpu_share,
)
from workflow.runtime.ray_folders import SPILL_ADVICE
from workflow.runtime.ray_private import cluster_node, fork_server
from workflow.runtime.ray_private.scheduling import on_node
from workflow.runtime.ray_source import RaySource
from workflow.runtime.ray_variables import START_S
from workflow.streams.sst.contact import read_contact
from workflow.streams.sst.routes import writer_address
from workflow.streams.sst.tuning import TUNABLES, reader_environment, release_freed_memory
from workflow.system import gpus as gpu_variables
from workflow.system.backoff import Backoff
from workflow.system.garbage import PausingCollection, resume_collection
from workflow.system.limits import check_limits
from workflow.system.network import INTERFACE, LOOPBACK, is_loopback, local_addresses
from workflow.system.process.stacks import offer_stacks, read_stacks
from workflow.system.warning_spool import UNLISTED, send_warnings

if TYPE_CHECKING:  # every actor imports this module, and most need neither
    from workflow.config.loader import Config
    from workflow.state.journal import Journal

log = logging.getLogger(__name__)

COLLECT_S = 1e-4  # per pending call, for further results; a pass of the driver visits them all
POLL_S = 0.002  # polling interval; ADIOS2 has no callbacks
TRIM_S = 2.0  # interval at which an actor returns freed memory to the system
GATHER_S = 0.03  # `gather` waits this long for each further result, polling faster
GATHER_MAX_S = 0.15  # and returns this long after the first one at the latest
REFRESH_S = 1.0  # interval at which the cluster's nodes and resources are queried
REFUSAL = f"{ConfigError.__module__}.ConfigError: "  # begins the last line of such a traceback
HELD = "\nIts GPUs: "  # follows the traceback of a failed start
CLEAN_S = 20.0  # timeout for removing files on other nodes
STACKS_S = 5.0  # timeout for the stacks of an actor on another node
SMALL_BYTES = 100 * 1024  # Ray's limit for the objects that it keeps out of the store
NO_ROOM = (ray.exceptions.OutOfDiskError, ray.exceptions.ObjectStoreFullError)


class _Meter:
    """Exports an actor's activity as Ray metrics, which Ray prefixes with `ray_`."""

    def __init__(self, node: str) -> None:
        keys = ("node", "method")
        own = {"node": node}
        self._calls = Counter("billow_node_calls", "Calls completed by an actor", keys)
        self._busy = Counter("billow_node_busy_seconds", "Time an actor spent in calls", keys)
        for counter in (self._calls, self._busy):
            counter.set_default_tags(own)

    def note(self, method: str, busy_s: float) -> None:
        """Record a completed call."""
        tags = {"method": method}
        self._calls.inc(1.0, tags)
        self._busy.inc(max(busy_s, 1e-9), tags)


class _Heap:
    """Returns freed memory to the system.

    glibc retains the fragments that Ray frees after each call: hundreds of MB within minutes.
    """

    def __init__(self) -> None:
        self._trimmed = time.monotonic()

    def tidy(self) -> None:
        now = time.monotonic()
        if now - self._trimmed > TRIM_S:
            release_freed_memory()
            # A long trim released pages in regular use, such as a learner's, so wait longer.
            self._trimmed = now + min(10 * TRIM_S, 2000 * (time.monotonic() - now))


class _Actor:
    """The Ray actor class that wraps one Billow actor.

    Ray cannot be told to avoid a GPU. An actor that is given one of the `excluded` (host, ID) pairs
    stays empty and keeps its reservation, so that its replacement gets another.
    """

    def __init__(
        self,
        factory: Callable[..., Any],
        arguments: Mapping[str, Any],
        measured: bool = False,
        excluded: Collection[tuple[str, str]] = (),
        name: str = "",
        folder: Path | None = None,
    ) -> None:
        send_warnings(name, folder)
        activity.publish()
        offer_stacks()
        ids = [str(one) for one in ray.get_gpu_ids()] if ray.is_initialized() else []
        if ids:
            # Ray sets the variable of only one make, which it may have mistaken.
            os.environ |= gpu_variables.only(ids) | {gpu_variables.RESERVED: ",".join(ids)}
        self._gpus = ",".join(ids)
        self._misplaced = any((socket.gethostname(), one) in excluded for one in ids)
        try:
            self.node = None if self._misplaced else factory(**arguments)
        except Exception as e:
            e.add_note(HELD.lstrip() + (self._gpus or "none"))
            raise
        resume_collection()
        self._heap = _Heap()
        self._meter = _Meter(name) if measured else None
        self._late: Exception | None = None  # deferred to the next `gather` or other poll

    def about(self) -> ProcessInfo:
        return replace(
            describe_process(),
            address=ray.util.get_node_ip_address(),  # type: ignore[no-untyped-call]
            gpus=self._gpus,
            node_id=ray.get_runtime_context().get_node_id(),
            misplaced=self._misplaced,
        )

    def invoke(self, order: tuple[Any, ...], *payloads: Any) -> Any:
        """Execute `order`: (method, wait_s, spans, flat arguments, positions of `payloads`)."""
        self._heap.tidy()
        method, wait_s, spans, flat, places = order
        if wait_s:
            self._raise_late()
        flat = [pickle.loads(a.data) if isinstance(a, _Serialised) else a for a in flat]
        for place, payload in zip(places, payloads, strict=True):
            flat[place] = payload
        arguments = unflatten(_resolved(flat), spans)
        bound = getattr(self.node, method)
        began = time.monotonic()
        until = began + wait_s
        returned = invoke(bound, arguments)
        while returned is None and time.monotonic() < until:
            pause_polling([self.node], POLL_S, at_most_s=until - time.monotonic())
            began = time.monotonic()
            returned = invoke(bound, arguments)
        if self._meter is not None:
            self._meter.note(method, time.monotonic() - began)
        return returned

    def gather(self, order: tuple[Any, ...]) -> tuple[Any, ...]:
        """Execute `order`: the arguments of `Executor.gather`, which Ray sends faster as one."""
        method, most, payloads, wait_s, arguments, patient = order
        self._raise_late()
        if patient:
            self._heap.tidy()
        results: list[Any] = []
        found: list[Any] = []
        until = latest = time.monotonic() + wait_s
        pauses = Backoff(POLL_S / 10, POLL_S)
        while len(results) < most:
            began = time.monotonic()
            try:
                returned = getattr(self.node, method)(*arguments)
            except Exception as e:
                if not results:
                    raise
                self._late = e  # return the valid results now, and raise on the next call
                break
            if returned is not None and not patient:
                latest = latest if results else began + GATHER_MAX_S
                until = min(latest, began + GATHER_S)  # a slow result is sent alone
            if returned is not None:
                results.append(returned[0])
                found += returned[1:]
                pauses.reset()
            if time.monotonic() > until:
                break
            if returned is None:
                pause_s = pauses.next_s() if results and not patient else POLL_S
                pause_polling([self.node], pause_s, at_most_s=until - time.monotonic())
        found += [None] * (most * payloads - len(found))
        return (results or None, *found)

    def _raise_late(self) -> None:
        late = self._late
        self._late = None
        if late is not None:
            raise late


@dataclass(eq=False, kw_only=True)
class _Move(ActorFuture):
    """A call whose payloads are copies of `sources`."""

    sources: Sequence[RaySource]


@dataclass(eq=False, kw_only=True)
class _Fetched(ActorFuture):
    """A `gather` whose one object also has the payloads, of which `each` result has so many."""

    each: int


@dataclass(frozen=True)
class _Serialised:
    """A pickled argument, which only the actor that receives it loads."""

    data: bytes


def _serialised_once(argument: Any) -> Any:
    if not isinstance(argument, SharedArgument):
        return argument
    if argument.serialised is None:
        argument.serialised = _Serialised(ray.cloudpickle.dumps(argument.value))  # type: ignore[no-untyped-call]
    return argument.serialised


def _in_store(references: list[Any]) -> set[Any]:
    """Return the references whose objects are neither small nor pending.

    Only these are safe as top-level arguments. Ray copies a small object into the call, and aborts
    the caller if it learns of the actor's death at that moment (ray-project/ray#56123 is a partial
    fix). A nested reference carries a small object with it, so the actor needs no further request.
    """
    locations = get_local_object_locations(references) if references else {}
    return {ref for ref, found in locations.items() if (found["object_size"] or 0) > SMALL_BYTES}


def _resolved(flat: list[Any]) -> list[Any]:
    """Replace the references among an actor's arguments by their objects."""
    references = [a for a in flat if isinstance(a, ray.ObjectRef)]
    if not references:
        return flat
    objects = iter(ray.get(references))
    return [next(objects) if isinstance(a, ray.ObjectRef) else a for a in flat]


def _invocation(
    method: str, arguments: Sequence[Any], wait_s: float = 0.0
) -> tuple[tuple[Any, ...], list[Any]]:
    """Return the `order` and the `payloads` for `_Actor.invoke`."""
    flat, spans = flatten([*map(_serialised_once, arguments)])
    references = [a for a in flat if isinstance(a, ray.ObjectRef)]
    in_store = _in_store(references)
    places = [i for i, a in enumerate(flat) if isinstance(a, ray.ObjectRef) and a in in_store]
    given = [flat[i] for i in places]  # Ray fetches only top-level references in advance
    for i in places:  # sending the rest as one argument takes a third of the time
        flat[i] = None
    return (method, wait_s, spans, flat, places), given


def make_executor(
    config: Config, journal: Journal, *, stores: bool = False, stopping: Callable[[], bool] = bool
) -> RayExecutor:
    """Create the configured executor, with room for stored frames if the run `stores` any.

    A cluster that lacks resources causes only a warning, because it may grow.

    Raises:
        ConfigError: Ray is unavailable, or runs locally and lacks resources for the actors.
        MachineLimit: A limit of this machine is too low for Ray.
        ClusterLost: Ray did not start.
        StopWaiting: `stopping` returned True while Ray was starting.
    """
    cluster = config.cluster
    store_mb = cluster.object_store_mb
    if stores:
        store_mb = memory.store_mb(store_mb, memory.replay_budget_mb(config))
    if cluster.address is None:
        check_limits(store_bytes=store_mb * memory.MIB, actors=sum(config.nodes.values()))
    executor = RayExecutor(
        address=cluster.address,
        object_store_mb=store_mb,
        cpus={str(kind): n for kind, n in cluster.cpus.items()},
        gpus={str(kind): n for kind, n in cluster.gpus.items()},
        stopping=stopping,
    )
    executor.configure(config, journal.path.parents[1])
    if lacks := executor.lacks(executor._counts):
        if cluster.address is None:
            executor.close()
            raise ConfigError(
                f"cluster: this machine is too small. The run needs {lacks}. Start fewer actors, "
                f"or reserve less for each, as in cluster.gpus={{learner: 0.5}}."
            )
        log.warning("The cluster is too small: the run needs %s. Waiting for more nodes.", lacks)
        journal.write("cluster/small", why=f"the run needs {lacks}; waiting for more nodes")
    if len(cluster.interfaces) > 1:
        _name_vital_links(config, executor.driver_address(), journal)
    return executor


def _name_vital_links(config: Config, address: str, journal: Journal) -> None:
    """Say which interfaces carry Ray and the stream, as only gradients fail over."""
    of_ray = local_addresses().get(address, address)
    chosen = config.source.stream.parameters.get("NetworkInterface") or os.environ.get(INTERFACE)
    of_stream = str(chosen or of_ray)
    if is_loopback(address):
        why = f"Ray uses only {of_ray}, because the run is on one host."
    else:
        users = f"Ray uses {of_ray} and the stream uses {of_stream}"
        vital = " or ".join(dict.fromkeys([of_ray, of_stream]))
        why = f"The run cannot lose {vital}: {users}. Only gradients fail over to another link."
    log.warning("%s", why)
    journal.write("link/vital", ray=of_ray, stream=of_stream, why=why)


def advertise_node_interface() -> bool:
    """Make streams of this process and its children use Ray's network, unless one was chosen.

    Returns:
        Whether the environment was changed.
    """
    interface = local_addresses().get(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
    if interface is None or INTERFACE in os.environ:
        return False
    os.environ[INTERFACE] = interface
    return True


def _writes_locally(config: Config) -> bool:
    """Return whether a live stream comes from the driver's host, as far as is known."""
    if config.source.contact is None:
        return True
    if config.source.stream.engine != "sst":
        return False
    contact, _ = read_contact(config.source.contact)
    return contact is None or is_loopback(writer_address(contact.text) or "")


def _dead_nodes() -> int:
    return sum(not node["Alive"] for node in ray.nodes())  # type: ignore[no-untyped-call]


def required_gpus(share: float, nodes: int) -> float:
    """Return the GPUs needed by `nodes` actors that each reserve `share` GPUs."""
    return math.ceil(nodes / int(1 / share + 1e-9)) if 0 < share < 1 else share * nodes


class RayExecutor:
    """Starts Ray locally or connects to a cluster, and runs actors on it."""

    def __init__(
        self,
        *,
        address: str | None,
        object_store_mb: int,
        cpus: Mapping[str, float],
        gpus: Mapping[str, float],
        stopping: Callable[[], bool] = bool,
    ) -> None:
        """Connect to Ray.

        Args:
            address: Address of a cluster, or None to start Ray on this machine.
            object_store_mb: Size of the object store in MiB, if Ray is started here.
            cpus: CPUs reserved per actor, by kind.
            gpus: GPUs reserved per actor, by kind.
            stopping: Whether to give up starting Ray, by raising StopWaiting.
        """
        self._address = address
        self._cpus = cpus
        self._gpus = dict(gpus)
        self._nodes: list[ActorHandle] = []
        self._ours = ray_start.acquire(address, object_store_mb, stopping=stopping)
        self._actor_class = ray.remote(_Actor)  # Ray exports each such class once
        self._alone = self._ours and address is None  # then nobody collects Ray's metrics
        service = ray.get_runtime_context().gcs_address
        self._head = HeadMonitor(service, own=address is None)
        self._monitor = NodeMonitor(ray_start.raylet_socket(), own=self._alone)
        self._reported = False  # `wait` has raised the monitor's problem
        self._advertised = address is not None and advertise_node_interface()
        self._here = ray.get_runtime_context().get_node_id()
        self._placer = Placer(cpus=cpus, gpus=self._gpus)
        self._cluster: list[ClusterNode] = []
        self._homes: dict[str, ClusterNode | None] = {}  # by actor name
        self._groups: dict[str, list[int]] = {}  # the replay shards, by their server's name
        self._counts: dict[str, int] = {}  # actors of the run, by kind
        self.avoided: set[str] = set()  # hosts that get new actors only as a last resort
        self._moved: set[tuple[str, str | None]] = set()  # (actor, host) that it was meant to leave
        self._excluded: set[tuple[str, str]] = set()  # GPUs, as (host, ID)
        self._placeholders: set[ActorHandle] = set()  # the empty actors that hold them
        self._mute_hosts: set[str] = set()  # gave no stacks in time, and are not asked again
        self._local_writer = False
        self._reads_streams = True
        self._helpers = NodeHelpers(self._ray_works)
        self._starting = StartingActors()
        self._starts_checked_at = -math.inf
        self._folder: Path | None = None
        self._spill_folder: Path | None = None
        self._fatal: ConfigError | None = None  # raised by the next `wait`
        self._dead_before = self._dead = self._dead_now = 0 if self._alone else _dead_nodes()
        self._counted_at = -math.inf
        self._failed = False  # it was raised, and the run is shutting down
        self._shortage = ""
        self._too_small = False
        self._shortage_at = -math.inf
        self._listed_at = -math.inf

    def configure(self, config: Config, folder: Path) -> None:
        """Adapt placement, default GPU shares and clean-up to a run, before starting actors."""
        self._folder = folder
        self._reads_streams = not actors_compute(config.source, inline=False)
        self._counts = {str(kind): n for kind, n in config.nodes.items()}
        learners = self._counts["learner"] = config.learners_on(self.gpus())
        if config.learners.model.get("device") != "cpu":
            self.share_gpus("learner", learners)
        self._placer = Placer(cpus=self._cpus, gpus=self._gpus, learners=learners)
        self._local_writer = not self._alone and _writes_locally(config)
        if config.replay.memory_mb is not None and not self._alone:
            self._spill_folder = folder / "replay"

    def gpus(self) -> float:
        return float(ray.cluster_resources().get("GPU", 0))

    def share_gpus(self, kind: str, actors: int) -> None:
        """Give the free GPUs to so many actors of a kind, unless its reservation is set."""
        if kind not in self._gpus:
            taken = sum(required_gpus(self._gpus.get(k, 0), n) for k, n in self._counts.items())
            free = self.gpus() - taken
            self._gpus[kind] = default_gpu_share(free, actors)

    def cluster_nodes(self) -> list[ClusterNode]:
        """Return the live nodes, the driver's first."""
        nodes = [
            ClusterNode(
                id=node["NodeID"],
                host=node["NodeManagerHostname"],
                address=node["NodeManagerAddress"],
                cpus=node["Resources"].get("CPU", 0),
                gpus=node["Resources"].get("GPU", 0),
                role=node.get("Labels", {}).get(ROLE, TRAINING),
                store_bytes=int(node["Resources"].get("object_store_memory", 0)),
            )
            for node in ray.nodes()  # type: ignore[no-untyped-call]
            if node["Alive"]
        ]
        if self._local_writer and all(node.role == TRAINING for node in nodes):
            nodes = [replace(n, role=SHARED) if n.id == self._here else n for n in nodes]
        return sorted(nodes, key=lambda node: (node.id != self._here, node.host))

    def driver_address(self) -> str:
        """Return the address at which other hosts reach this one; loopback if there are none."""
        local = self._address is None and (self._alone or len(self.cluster_nodes()) == 1)
        return LOOPBACK if local else str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]

    def node_of(self, host: str) -> ClusterNode | None:
        """Return a host's node as it was listed when an actor was last placed."""
        return next((node for node in self._cluster if node.host == host), None)

    def run_on(self, node: ClusterNode, function: Callable[..., object], *arguments: Any) -> Any:
        """Call a function on a node, and return a reference to its result."""
        place = on_node(node.id, strict=True)
        task = ray.remote(max_calls=1)(function)  # leaves no idle worker
        return task.options(num_cpus=0, max_retries=0, scheduling_strategy=place).remote(*arguments)

    def avoid(self, host: str) -> bool:
        """Place no more actors on a host, unless that would rule out most hosts."""
        hosts = {node.host for node in self._cluster} | self.avoided
        if allowed := 2 * len(self.avoided | {host}) <= len(hosts):
            self.avoided.add(host)
        return allowed

    def exclude(self, node: ActorHandle, *, whole_host: bool) -> Exclusion:
        if node.host is None:
            return Exclusion()
        if (whole_host or not node.gpus) and self.avoid(node.host):
            return Exclusion(f"host {node.host}", room=self.can_move(node))
        if whole_host or not node.gpus:
            return Exclusion()
        self._excluded |= {(node.host, one) for one in node.gpus.split(",")}
        self._placer.displace(node.name)
        if not (room := not self.lacks(self._counts)):
            self._counts[node.kind] = self._counts.get(node.kind, 1) - 1
        return Exclusion(f"GPU {node.gpus} of {node.host}", room=room)

    def can_move(self, actor: ActorHandle) -> bool:
        """Reserve a place for an actor's replacement on a host that is not avoided, if any."""
        returned = (actor.name, actor.host) in self._moved  # Ray found no room after all
        return not returned and self._preferred_place(actor.name, actor.kind) is not None

    def _preferred_place(self, name: str, kind: str) -> ClusterNode | None:
        nodes = [node for node in self._cluster if node.host not in self.avoided]
        return self._placer.place(name, kind, nodes)

    def shortage(self) -> str:
        """Describe the resources that unstarted actors are waiting for, or return ""."""
        reserves = any((*self._cpus.values(), *self._gpus.values()))
        due = reserves and not self._alone and time.monotonic() - self._shortage_at > REFRESH_S
        if due and self._ray_works():
            self._shortage_at = time.monotonic()
            lacks = self.lacks(self._counts)
            self._too_small = bool(lacks)
            self._shortage = f"the run needs {lacks}" if lacks else self._unscheduled()
        return self._shortage

    def is_too_small(self) -> bool:
        return bool(self.shortage()) and self._too_small

    def _unscheduled(self) -> str:
        """Name an unstarted actor whose reservation exceeds what any node has free."""
        free = ray.available_resources()
        nodes = self.cluster_nodes()
        limits = (
            ("GPU", self._gpus, min(free.get("GPU", 0), max(node.gpus for node in nodes))),
            ("CPU", self._cpus, min(free.get("CPU", 0), max(node.cpus for node in nodes))),
        )
        for actor in {actor.name: actor for actor in self._nodes}.values():
            for name, wanted, most in limits:
                if actor.host is None and wanted.get(actor.kind, 0) > most:
                    return f"{actor.name} has yet to start with {wanted[actor.kind]:g} {name}s"
        return ""

    def _placement(self, name: str, kind: str, pinned: ClusterNode | None) -> dict[str, Any]:
        """Return the Ray options that put an actor on its node."""
        if self._alone:
            return {}
        if name in self._homes or time.monotonic() - self._listed_at > REFRESH_S:
            self._list_nodes()
        self._moved |= {(name, host) for host in self.avoided}
        home = self._homes[name] = pinned or self._preferred_place(name, kind)
        if home is None or len(self._cluster) == 1:
            return {}
        # Ray places an actor that reserves nothing at random, so reserve a byte.
        return {"scheduling_strategy": on_node(home.id, strict=bool(pinned)), "memory": 1}

    def _list_nodes(self) -> None:
        self._cluster = self.cluster_nodes()
        self._listed_at = time.monotonic()

    def group_shards(self, count: int) -> list[list[int]]:
        by_home: dict[str, list[int]] = defaultdict(list)
        if not self._alone:
            self._list_nodes()
        for shard in range(count):
            by_home[self._planned_node(shard)].append(shard)
        self._groups = {f"shard-{shards[0]}": shards for shards in by_home.values()}
        return [*by_home.values()]

    def _planned_node(self, shard: int) -> str:
        """Return the ID of a replay shard's node, or its own name if no node has room yet."""
        if self._alone:
            return self._here
        name = f"shard-{shard}"
        home = self._preferred_place(name, "shard")
        return name if home is None else home.id

    def lacks(self, nodes: Mapping[str, int]) -> str:
        """Describe the resources that are short for these actor counts by kind, or return "".

        Without them some actors would stay unscheduled until more machines join.
        """
        there = ray.cluster_resources()
        there["GPU"] = there.get("GPU", 0) - len(self._excluded)
        cpus = math.fsum(self._cpus.get(kind, 0) * n for kind, n in nodes.items())
        gpus = math.fsum(required_gpus(self._gpus.get(kind, 0), n) for kind, n in nodes.items())
        wanted = {"CPU": round(cpus, 4), "GPU": round(gpus, 4)}
        return ", ".join(
            f"{amount:g} {name}s ({there.get(name, 0):g} available)"
            for name, amount in wanted.items()
            if amount > there.get(name, 0)
        )

    def start(
        self,
        name: str,
        kind: str,
        factory: Callable[..., Any],
        arguments: Mapping[str, Any],
        *,
        on: ClusterNode | None = None,
    ) -> tuple[ActorHandle, ActorFuture]:
        """Start an actor on the node that suits its kind, or on the node `on`."""
        while self._monitor.problem is None and not self._ray_works():  # the head may return
            time.sleep(REFRESH_S)
            self._report_problem()
        if self._monitor.problem is not None:  # the run is ending, and Ray might never answer
            raise self._monitor.problem
        # Only readers get the large malloc cache, which takes tens of MB as it slowly fills.
        # All other actors are forks of the server that has PyTorch.
        tuned = {"env_vars": {TUNABLES: reader_environment(os.environ)[TUNABLES]}}
        shares = len(self._groups.get(name, [name]))  # a replay server reserves for each shard
        actor = self._actor_class.options(
            num_cpus=self._cpus.get(kind, 0) * shares,
            num_gpus=self._gpus.get(kind, 0),
            max_restarts=0,
            max_task_retries=0,
            runtime_env=tuned if kind in READERS and self._reads_streams else None,
            **self._placement(name, kind, on),
        ).remote(
            PausingCollection(factory),
            dict(arguments),
            not self._alone,
            self._excluded,
            name,
            self._folder,
        )
        node = ActorHandle(name=name, kind=kind, engine=actor)
        self._nodes.append(node)
        first_call = self.about(node)
        home = self._homes.get(name)
        self._starting.add(node, first_call.reference, None if home is None else home.id)
        return node, first_call

    def about(self, node: ActorHandle) -> ActorFuture:
        reference = node.engine.about.remote()
        return ActorFuture(node=node, method="start", reference=reference, payloads=())

    def call(
        self,
        node: ActorHandle,
        method: str,
        *arguments: Any,
        payloads: int = 0,
        wait_s: float = 0.0,
    ) -> ActorFuture:
        self._require_raylet()
        order, given = _invocation(method, arguments, wait_s)
        remote = node.engine.invoke
        if payloads:
            remote = remote.options(num_returns=1 + payloads)
        refs = remote.remote(order, *given)
        reference, *rest = refs if payloads else (refs,)
        return ActorFuture(node=node, method=method, reference=reference, payloads=tuple(rest))

    def gather(
        self,
        node: ActorHandle,
        method: str,
        *,
        most: int,
        payloads: int,
        wait_s: float,
        arguments: Sequence[Any] = (),
        patient: bool = False,
        fetched: bool = False,
    ) -> ActorFuture:
        order = (method, most, payloads, wait_s, arguments, patient)
        if fetched:
            whole = node.engine.gather.remote(order)
            return _Fetched(node=node, method=method, reference=whole, payloads=(), each=payloads)
        reference, *rest = node.engine.gather.options(num_returns=1 + most * payloads).remote(order)
        each = tuple(batched(rest, payloads, strict=True))
        return ActorFuture(node=node, method=method, reference=reference, payloads=each)

    def wait(self, calls: Sequence[ActorFuture], timeout_s: float) -> list[ActorFuture]:
        self._report_problem()
        self._handle_failed_starts()
        if self._fatal is not None:
            fatal = self._fatal
            self._fatal = None
            self._failed = True
            raise fatal
        if not calls:
            time.sleep(min(timeout_s, 0.05))
            return []
        refs = [call.reference for call in calls]
        left_s = timeout_s
        while not (done := ray.wait(refs, timeout=min(left_s, REFRESH_S))[0]):
            left_s -= REFRESH_S
            if left_s <= 0:
                break
            self._report_problem()
            self._handle_failed_starts()
        if done and len(refs) > 1:  # collect any others that have completed
            collect_s = min(timeout_s, COLLECT_S * len(refs))
            done, _ = ray.wait(refs, num_returns=len(refs), timeout=collect_s)
        self._report_problem()  # before the failures that it causes
        self._helpers.note_starts()
        if not done:
            return []
        there = set(done)
        return [call for call in calls if call.reference in there]

    def result(self, call: ActorFuture) -> Any:
        self._require_raylet()
        while not self._starting.wait_for(call.node, REFRESH_S):
            self._report_problem()
            self._handle_failed_starts()
        try:
            value = self._on_store(ray.get, call.reference)
        except ray.exceptions.RayTaskError as e:
            if isinstance(e.cause, ray.exceptions.RayError):  # an argument or its source was lost
                raise PayloadLost(
                    f"{call.node.name}: a Ray object was lost ({_failure_reason(e.cause)})"
                ) from e
            raise (e.cause if isinstance(e.cause, Exception) else e) from e
        except ray.exceptions.RayActorError as e:
            self._helpers.forget(call.node)
            if reason := self._starting.reason(call.node):
                raise DeliberateLoss(reason) from e
            if getattr(e, "actor_init_failed", False):
                raise self._start_failure(call.node, str(e)) from e
            why = call.node.known_death or f"its process died ({_failure_reason(e)})"
            raise NodeLost(f"{call.node.name}: {why}") from e
        except ray.exceptions.RayError as e:  # out of memory, an object lost, a node gone
            self._helpers.forget(call.node)
            raise NodeLost(f"{call.node.name}: {type(e).__name__} ({_failure_reason(e)})") from e
        if isinstance(call, _Fetched):
            value, *rest = value
            call.payloads = tuple(batched(rest, call.each, strict=True))
        if call.method == "start":
            call.node.gpus = value.gpus
            if value.misplaced:
                self._placeholders.add(call.node)
                raise DeliberateLoss(MISPLACED)
            self._note_node(call.node, value.node_id)
        if isinstance(call, _Move):
            for source, copy in zip(call.sources, call.payloads, strict=True):
                source.reference = copy
        return value

    def _note_node(self, actor: ActorHandle, node_id: str) -> None:
        """Record where a replay server runs, which Ray decides if its chosen node is full."""
        home = self._homes.get(actor.name)
        if self._alone or actor.kind != "shard" or (home is not None and home.id == node_id):
            return
        if all(node.id != node_id for node in self._cluster) and self._ray_works():
            self._cluster = self.cluster_nodes()
        self._homes[actor.name] = next((n for n in self._cluster if n.id == node_id), None)

    def _handle_failed_starts(self) -> None:
        """Kill the actors that may be waiting for a worker which died while starting."""
        if self._monitor.problem is not None:  # it explains them, and the run is ending
            return
        reports = {}
        if own := self._monitor.take_failed_start():
            reports[self._here] = own
        if not self._alone and time.monotonic() - self._starts_checked_at > REFRESH_S:
            self._starts_checked_at = time.monotonic()
            expects_workers = self._starting.any_left() or self._helpers.any_starting()
            if expects_workers and self._ray_works():
                reports |= cluster_node.take_failed_starts()
        for node_id, report in reports.items():
            log.warning("%s", report)
            fork_server.stop()  # an ordinary process may work where a fork does not
            actors = self._starting.give_up(node_id, report)
            for actor in [*actors, *self._helpers.starting_on(node_id)]:
                self.kill(actor)
            if not self._starting.keeps_failing(node_id):
                continue
            host = next((node.host for node in self._cluster if node.id == node_id), None)
            if host is None or host in self.avoided or not self.avoid(host):
                self._monitor.note(ClusterLost(f"Ray cannot start any actor. {report}"))

    def _start_failure(self, actor: ActorHandle, trace: str) -> NodeLost:
        """Explain a failed start. A missing module or a ConfigError ends the run.

        A learner's ConfigError is left to its group, which knows whether the others have started.
        """
        hosts = (node.host for node in self._cluster if f"ip={node.address}," in trace)
        host = next(hosts, getattr(self._homes.get(actor.name), "host", socket.gethostname()))
        trace, _, gpus = trace.strip().partition(HELD)
        actor.host = host
        actor.gpus = gpus.replace("none", "")
        missing = re.search(r"No module named '[\w.]+'", trace)
        why = missing[0] if missing else trace.rpartition("\n")[2][:600]
        text = f"{actor.name} cannot start on {host}: {why.removeprefix(REFUSAL)}"
        if not (missing or why.startswith(REFUSAL)):
            return NodeLost(text)
        if missing:
            text += (
                ". Install it on every node, start Billow in a shared folder that holds it, or "
                "ship it with `billow submit --address`."
            )
        if actor.kind == "learner" and not missing:
            return StartRefused(text)
        if not self._failed:
            self._fatal = ConfigError(text)
        return NodeLost(text)

    def fetch(self, payload: Any) -> Any:
        if isinstance(payload, RefItem):
            return self.fetch(payload.reference)[payload.position]
        try:
            return (
                self._on_store(ray.get, payload) if isinstance(payload, ray.ObjectRef) else payload
            )
        except ray.exceptions.RayError as e:
            raise PayloadLost(f"a Ray object was lost ({_failure_reason(e)})") from e

    def keep(self, value: Any) -> Any:
        return self._on_store(ray.put, value)

    def share(self, payload: Any) -> Source:
        return RaySource(payload, "" if self._alone else self._here)

    def move(self, sources: Sequence[Source], shard: int) -> ActorFuture | None:
        if len(self._cluster) < 2 or (home := self._shard_node(shard)) is None:
            return None
        own = [source for source in sources if isinstance(source, RaySource)]
        for source in own:
            source.shard = shard
        away = [source for source in own if not source.is_only_on(home.id)]
        if not away or self._monitor.problem is not None:
            return None
        try:
            helper = self._helpers.on(home)
        except NodeLost:
            return None
        copy = helper.engine.copy.options(num_returns=1 + len(away), concurrency_group=COPIES)
        reference, *copies = copy.remote(*(source.reference for source in away))
        return _Move(
            node=helper, method="move", reference=reference, payloads=(*copies,), sources=away
        )

    def beside_shard(
        self, shard: int, work: Callable[[], Any], *, payloads: int = 0
    ) -> ActorFuture:
        if self._monitor.problem is not None:  # Ray may be unable to start a helper
            raise self._monitor.problem
        own = ClusterNode(id=self._here, host=socket.gethostname())
        helper = self._helpers.on(self._shard_node(shard) or own)
        refs = helper.engine.run.options(num_returns=1 + payloads).remote(work)
        reference, *rest = refs if payloads else (refs,)
        return ActorFuture(node=helper, method="run", reference=reference, payloads=tuple(rest))

    def _shard_node(self, shard: int) -> ClusterNode | None:
        """Return the node of a replay shard or, until it has started, the one chosen for it."""
        server = next((name for name, shards in self._groups.items() if shard in shards), None)
        return self._homes.get(server or f"shard-{shard}")

    def wait_for_helpers(self, calls: Sequence[ActorFuture], within_s: float) -> list[ActorFuture]:
        pending = {call.reference: call for call in calls}
        silent_s = {call.node: 0.0 for call in calls}
        completed = []
        while pending:
            self._require_raylet()
            self._handle_failed_starts()
            began = time.monotonic()
            done, _ = ray.wait([*pending], num_returns=len(pending), timeout=REFRESH_S)
            waited_s = min(time.monotonic() - began, REFRESH_S)  # the driver may be suspended
            self._helpers.note_starts()
            completed += [pending[reference] for reference in done]
            replied = {pending.pop(reference).node for reference in done}
            for helper in {call.node for call in pending.values()}:
                silent_s[helper] = 0.0 if helper in replied else silent_s[helper] + waited_s
                starting = helper.host is None
                failed = starting and self._monitor.problem is not None
                if failed or silent_s[helper] > within_s + starting * START_S:
                    self.kill(helper)
                    pending = {r: call for r, call in pending.items() if call.node is not helper}
        return completed

    def store_bytes(self) -> int:
        if not self._cluster:
            self._cluster = self.cluster_nodes()
        used = {home.id for name, home in self._homes.items() if home and name.startswith(PAIRED)}
        nodes = [node for node in self._cluster if node.id in used] or self._cluster[:1]
        return sum(node.store_bytes for node in nodes)

    def nodes_lost(self) -> int:
        due = not self._alone and time.monotonic() - self._counted_at > REFRESH_S
        if due and self._ray_works():
            # Report the previous count, so that Ray has marked that node's objects as lost.
            self._dead = self._dead_now
            self._dead_now = _dead_nodes()
            self._counted_at = time.monotonic()
            if limit := cluster_node.reported_limit():
                self._monitor.note(MachineLimit(limit))
        return self._dead - self._dead_before

    def log_stacks(self, node: ActorHandle) -> None:
        stacks = self._stacks_of(node) or "unknown; its process is suspended or out of reach"
        log.warning("%s does not respond. Its stacks:\n%s", node.name, stacks, extra=UNLISTED)

    def _stacks_of(self, actor: ActorHandle) -> str:
        if actor.pid is None or actor.host is None or actor.host in self._mute_hosts:
            return ""
        if actor.host == socket.gethostname():
            return read_stacks(actor.pid)
        home = self.node_of(actor.host)
        if home is None or not self._ray_works():
            return ""
        try:
            return str(ray.get(self.run_on(home, read_stacks, actor.pid), timeout=STACKS_S))
        except ray.exceptions.RayError:
            self._mute_hosts.add(actor.host)
            return ""

    def kill(self, node: ActorHandle) -> None:
        if node in self._placeholders:
            return
        self._helpers.forget(node)
        if node.pid is not None and node.host == socket.gethostname():
            try:
                os.kill(node.pid, signal.SIGKILL)  # a suspended process ignores ray.kill
            except ProcessLookupError:
                log.debug("%s: its process %d has already exited", node.name, node.pid)
        if not self._ray_lost():
            ray.kill(node.engine, no_restart=True)

    def _report_problem(self) -> None:
        """Raise a failure of Ray or the machine once, so that actors can still give their state."""
        self._require_raylet()
        if self._head.lost:
            self._monitor.note(
                ClusterLost(
                    f"Ray's head at {self._head.address} is unreachable, so actors cannot be "
                    "started or replaced. Use `billow run --resume` to continue from the last "
                    "checkpoint."
                )
            )
        if self._monitor.problem is not None and not self._reported:
            self._reported = True
            raise self._monitor.problem

    def _require_raylet(self) -> None:
        """Raise if this host's raylet has ended: Ray terminates whoever then uses the store."""
        if self._monitor.raylet_dead() and self._monitor.problem is not None:
            self._reported = True
            raise self._monitor.problem

    def _on_store(self, operation: Callable[[Any], Any], argument: Any) -> Any:
        """Get or put an object. If Ray or the machine has failed, raise that as the cause."""
        self._require_raylet()
        try:
            return operation(argument)
        except ray.exceptions.RayError as e:
            cause = e.cause if isinstance(e, ray.exceptions.RayTaskError) else e
            if not isinstance(cause, ray.exceptions.RayError):
                raise
            self._monitor.check()
            if isinstance(cause, NO_ROOM):
                where = "Ray's object store on a node is full, and so is the disk that it spills to"
                self._monitor.note(MachineLimit(f"{where}. {SPILL_ADVICE}"))
            if self._monitor.problem is None:
                raise
            raise self._monitor.problem from None

    def _ray_lost(self) -> bool:
        return self._head.lost or self._monitor.head_dead() or self._monitor.raylet_dead()

    def _ray_works(self) -> bool:
        return not self._ray_lost() and self._head.answers()

    def close(self) -> None:
        """Kill this executor's actors, and release Ray if this executor acquired it."""
        if not self._ray_lost():
            for node in [*self._nodes, *self._helpers.all()]:
                ray.kill(node.engine, no_restart=True)
            self._remove_spilled_samples()
        self._head.close()
        self._monitor.close()
        if self._advertised:
            self._advertised = False
            os.environ.pop(INTERFACE, None)
        if self._ours:
            self._ours = False
            ray_start.release()

    def _remove_spilled_samples(self) -> None:
        """Remove replay files on the other nodes, which may not share the driver's file system."""
        folder = self._spill_folder
        self._spill_folder = None
        if folder is None:
            return
        remove = ray.remote(lambda: shutil.rmtree(folder, ignore_errors=True))
        places = [on_node(node.id, strict=True) for node in self.cluster_nodes()[1:]]
        if calls := [remove.options(num_cpus=0, scheduling_strategy=p).remote() for p in places]:
            ray.wait(calls, num_returns=len(calls), timeout=CLEAN_S)


def _failure_reason(error: Exception) -> str:
    """Extract the informative sentence from a long Ray error message."""
    text = " ".join(str(error).split())
    detail = text.partition("Worker exit detail: ")[2] or text
    return detail.partition(". ")[0][:200]
