"""Check that every node of a Ray cluster can take part in a run."""

from __future__ import annotations

import importlib
import secrets
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from workflow.commands.jobs import self_test
from workflow.commands.jobs.device_checks import check_devices
from workflow.commands.jobs.findings import Finding, results_of
from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.runtime.executor import ActorFuture
from workflow.runtime.ray_executor import RayExecutor, advertise_node_interface
from workflow.streams.sst.contact import Contact
from workflow.streams.sst.gate import NO_LOCKS, Gate
from workflow.system.files import nearest_existing


class NodeProbe:
    """An actor whose methods describe a passed check, or raise."""

    def __init__(self) -> None:
        advertise_node_interface()
        self._writer: self_test.ProbeWriter | None = None

    def versions(self, expected: Mapping[str, str | None]) -> str:
        own = self_test.versions()
        if wrong := [n for n in expected if own.get(n) != expected[n]]:
            raise ConfigError(
                "; ".join(f"{n} is {own.get(n)}, but the driver has {expected[n]}" for n in wrong)
            )
        return ", ".join(f"{name} {version}" for name, version in own.items())

    def plugins(self, modules: Sequence[str]) -> str:
        for module in modules:
            importlib.import_module(module)
        return f"{len(modules)} modules imported by {sys.executable}"

    def folder(self, scratch: Path) -> str:
        if not scratch.is_dir():
            raise ConfigError(f"{scratch.parent} is not shared with the driver's node.")
        (scratch / secrets.token_hex(8)).touch()
        shared = f"{scratch.parent} is shared and writable"
        gate = Gate(scratch / "doctor")
        if gate.problem:
            return f"{shared}, but has no file locks. {NO_LOCKS}"
        if not gate.is_closed():
            return f"{shared}, but its file locks do not reach other nodes. {NO_LOCKS}"
        return f"{shared}, and has file locks"

    def shared_memory(self) -> str:
        return self_test.shared_memory()

    def write(self, folder: Path) -> Contact:
        self._writer = self_test.ProbeWriter(folder)
        return self._writer.contact()

    def read(self, contact: Contact, host: str) -> str:
        with tempfile.TemporaryDirectory(prefix="billow-doctor-") as folder:
            if not Path(contact.path).parent.is_dir():  # the check of the run folder reports that
                contact = replace(contact, path=f"{folder}/doctor.sst", mark=())
            self_test.read_stream(contact)
        return f"received {self_test.STEPS} outputs from {host}"

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()


def check_nodes(
    address: str, *, folder: Path, modules: Sequence[str], config: Config | None = None
) -> Iterator[Finding]:
    """Run the checks on all nodes at once. Each node streams to the next, in a ring.

    Args:
        address: Address of the cluster, of which this host must be a node.
        folder: The intended run folder, which need not exist.
        modules: Plug-in modules that every node must be able to import.
        config: A config whose reservations the cluster must meet, if any.
    """
    wanted = (config.cluster.cpus, config.cluster.gpus, config.nodes) if config else ({}, {}, {})
    cpus, gpus, counts = (cast(dict[str, Any], by_kind) for by_kind in wanted)
    with closing(RayExecutor(address=address, object_store_mb=0, cpus=cpus, gpus=gpus)) as executor:
        nodes = executor.cluster_nodes()
        started = [executor.start(f"probe-{n.id}", "check", NodeProbe, {}, on=n) for n in nodes]
        probes = []
        results = results_of(executor, [call for _, call in started])
        for node, (actor, _), (passed, why) in zip(nodes, started, results, strict=True):
            facts = f"{node.address}, {node.cpus:g} CPUs, {node.gpus:g} GPUs"
            yield Finding(node.host, "node", passed, facts if passed else why)
            if passed:
                actor.host = node.host
                probes.append(actor)
        if lacks := executor.lacks(counts):
            yield Finding("cluster", "resources", False, f"the run needs {lacks}")

        def everywhere(method: str, *arguments: Any) -> list[ActorFuture]:
            return [executor.call(probe, method, *arguments) for probe in probes]

        def findings(check: str, calls: Sequence[ActorFuture]) -> Iterator[Finding]:
            for call, result in zip(calls, results_of(executor, calls), strict=True):
                yield Finding(str(call.node.host), check, *result)

        yield from findings("versions", everywhere("versions", self_test.versions()))
        if modules:
            yield from findings("plug-ins", everywhere("plugins", modules))
        yield from findings("shared memory", everywhere("shared_memory"))
        try:
            existing = nearest_existing(folder)
            scratch = Path(tempfile.mkdtemp(prefix=".billow-doctor-", dir=existing))
        except OSError as e:
            yield Finding(nodes[0].host, "run folder", False, str(e))
        else:
            try:
                gate = Gate(scratch / "doctor")
                gate.try_to_close()  # each node must see this lock of the driver
                yield from findings("run folder", everywhere("folder", scratch))
            finally:
                shutil.rmtree(scratch, ignore_errors=True)
        reads = []
        for i, (passed, contact) in enumerate(results_of(executor, everywhere("write", folder))):
            if passed:
                reader = probes[(i + 1) % len(probes)]
                reads.append(executor.call(reader, "read", contact, probes[i].host))
            else:
                yield Finding(str(probes[i].host), "SST", False, contact)
        yield from findings("SST", reads)
        results_of(executor, everywhere("close"), within_s=10.0)
        if len(probes) == len(nodes):
            yield from check_devices(executor, nodes, config)
