"""`billow doctor`: test whether this machine or a cluster can run Billow."""

from __future__ import annotations

import argparse
import os
import platform
import socket
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from workflow.commands.cli.command_groups import AddCommand
from workflow.commands.cli.communication import INDENT, communication
from workflow.commands.cli.jobs import follow
from workflow.commands.jobs import self_test
from workflow.commands.jobs.plugin_files import code_to_upload, plugin_modules
from workflow.config.loader import Config, read_config
from workflow.data import plugins
from workflow.driver.folder import PACKAGES, _version
from workflow.errors import ConfigError, sanitise_text
from workflow.system.install import install_command
from workflow.system.process.control_groups import usable_cores

EXAMPLES = """examples:
  billow doctor                                                 # this machine
  billow doctor my.yaml --address HEAD:6379 --out /shared/runs  # on a node of a Ray cluster
  billow doctor my.yaml --address http://HEAD:8265              # through Ray Jobs
  billow submit my.yaml --slurm --nodes 2 --doctor --wait       # in a short Slurm job
"""


def add_commands(add: AddCommand) -> None:
    add_options(add("doctor", run, EXAMPLES))


def add_options(command: argparse.ArgumentParser) -> None:
    """Add the command's arguments to its parser."""
    command.add_argument("config", nargs="?", type=Path, help="also try its model on each GPU")
    command.add_argument("--address", help="check every node of this Ray cluster")
    command.add_argument("--out", type=Path, help="the run folder to stream in (default: .)")


def run(options: argparse.Namespace) -> int:
    """Print the result of each check. Return 0 if all required checks pass, otherwise 3."""
    config = None if options.config is None else read_config(options.config)
    address = options.address or (config.cluster.address if config else None)
    folder = (options.out or Path()).expanduser().resolve()
    if address is None:
        return report(config, folder)
    if address.startswith(("http://", "https://")):
        return _report_as_job(address, config, folder)
    return _report_cluster(address, config, folder)


def _report_cluster(address: str, config: Config | None, folder: Path) -> int:
    from workflow.commands.jobs.node_checks import check_nodes

    modules, failed = plugin_modules(config) if config else [], set()
    for found in check_nodes(address, folder=folder, modules=modules, config=config):
        mark = "ok" if found.passed else "FAILS"
        print(sanitise_text(f"{mark:7} {found.host} {found.check:16} {found.text}"), flush=True)
        if not found.passed:
            failed.add(found.host)
    if failed:
        print(sanitise_text(f"Billow cannot run: fix the checks of {', '.join(sorted(failed))}"))
        return 3
    print("every node can run Billow")
    return 0


def _report_as_job(address: str, config: Config | None, folder: Path) -> int:
    from workflow.commands.jobs import ray_job

    words = ["doctor", *([ray_job.staged_config()] if config else []), f"--out={folder}"]
    for module in plugin_modules(config) if config else ():
        with suppress(ConfigError):  # importing it reveals the local packages that it needs
            plugins.load(f"{module}:__name__", "doctor")
    line = ray_job.entrypoint(words, python="python")
    files = code_to_upload(config) if config else []
    return follow(ray_job.submit(address, line, config=config, files=files, folder=Path("doctor")))


def host_facts() -> dict[str, Any]:
    """Return the machine and package versions to store with benchmark results."""
    return {
        "name": socket.gethostname(),
        "system": platform.platform(),
        "cpus": os.cpu_count(),
        "python": sys.version.split()[0],
        "versions": {name: _version(name) for name in PACKAGES},
    }


def report(config: Config | None = None, folder: Path = Path()) -> int:
    """Print the result of each check. Return 0 if all required checks pass, otherwise 3."""
    checks: list[tuple[str, Callable[[], str], bool]] = [
        ("python", lambda: sys.version.split()[0], True),
        ("processors", lambda: f"{usable_cores()} of {os.cpu_count()} usable", True),
        ("shared memory", self_test.shared_memory, True),
        ("packages", _packages, True),
        ("SST self-stream", partial(_self_stream, folder), True),
        ("ray", partial(_ray, config), True),
        ("torch", _torch, True),
        ("communication", communication, False),
        ("tensorboard", _tensorboard, False),
    ]
    good = True
    for name, check, needed in checks:
        try:
            verdict, mark = check(), "ok"
        except Exception as e:  # any error fails the check
            verdict, mark = f"{type(e).__name__}: {e}", "FAILS" if needed else "absent"
            good = good and not needed
        print(f"{mark:7} {name:16} {verdict}", flush=True)
    print("this machine can run Billow" if good else "Billow cannot run: fix the failed checks")
    return 0 if good else 3


def _packages() -> str:
    versions = self_test.versions()
    missing = [name for name, version in versions.items() if version is None]
    if missing:
        raise ImportError(f"not installed: {', '.join(missing)}")
    return ", ".join(f"{name} {version}" for name, version in versions.items())


def _self_stream(folder: Path = Path()) -> str:
    began = time.monotonic()
    with closing(self_test.ProbeWriter(folder.absolute())) as writer:
        self_test.read_stream(writer.contact())
    return f"{self_test.STEPS} outputs from a subprocess in {time.monotonic() - began:.1f} s"


def _ray(config: Config | None) -> str:
    from workflow.commands.jobs.device_checks import check_devices
    from workflow.runtime.ray_executor import RayExecutor

    began = time.monotonic()
    host = RayExecutor(address=None, object_store_mb=100, cpus={}, gpus={})
    try:
        node, started = host.start("doctor", "check", _Echo, {})
        host.result(started)
        if host.result(host.call(node, "echo", 1)) != 1:
            raise OSError("A test actor returned a wrong result.")
        lines = [f"started and responded in {time.monotonic() - began:.1f} s"]
        findings = [*check_devices(host, host.cluster_nodes(), config)]
    finally:
        host.close()
    text = INDENT.join([*lines, *(f"{finding.check}: {finding.text}" for finding in findings)])
    if not all(finding.passed for finding in findings):
        raise OSError(text)
    return text


class _Echo:
    def echo(self, value: int) -> int:
        return value


def _torch() -> str:
    from learners.autoencoder import resolve_device

    device = resolve_device("auto")
    return f"learners compute on {device}"


def _tensorboard() -> str:
    version = _version("tensorboard")
    if version is None:
        raise ImportError(f"not installed. Run: {install_command('tensorboard')}")
    return f"tensorboard {version}, for billow.loggers:TensorBoard"
