"""Hosts in network namespaces, connected only to each other through a `Switch`.

The namespaces are anonymous and the machine's own network is never changed, so nothing remains
when their processes have ended.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import random
import select
import shutil
import struct
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from workflow.commands.drill.switch import Port, Switch
from workflow.errors import BillowError
from workflow.monitor.diagnosis.collector import nic_name
from workflow.system.network import INTERFACE
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, new_ray_credentials, python_environment

TUN, TUNSETIFF, TAP_WITHOUT_HEADER, CLONE_NEWNET = "/dev/net/tun", 0x400454CA, 0x1002, 0x40000000
UNSHARE = ("unshare", "--net", "--uts", "--mount")
HOLD = 'echo "$0" > /proc/sys/kernel/hostname && mount --bind "$1" /etc/hosts && echo && exec cat'
MTU = 9000
START_S, STOP_S = 180.0, 20.0


def _tool(name: str) -> str:
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin") or ""


def why_unavailable() -> str:
    """Return why this process cannot create hosts, or an empty string."""
    if absent := [name for name in ("unshare", "nsenter", "ip") if not _tool(name)]:
        return f"they need {' and '.join(absent)} (packages util-linux and iproute2)"
    trial = [*UNSHARE, _tool("ip"), "tuntap", "add", "mode", "tap"]
    if subprocess.run(trial, capture_output=True, check=False).returncode:
        return f"they need root privileges, to create network namespaces and to open {TUN}"
    return ""


def host_names(count: int) -> list[str]:
    return [f"host-{i}" for i in range(count)]


def address(host: int, network: int = 0) -> str:
    return f"10.77.{network}.{host + 1}"


class Network(ExitStack):
    """`count` hosts that each have the given interfaces. Files and processes are shared."""

    def __init__(self, count: int, interfaces: Sequence[str], *, folder: Path, seed: int) -> None:
        super().__init__()
        self.hosts, self._interfaces, self._folder = host_names(count), interfaces, folder
        self._holders: dict[str, int] = {}  # a process in each host
        self._credentials = new_ray_credentials()
        table = "".join(f"{address(i)} {host}\n" for i, host in enumerate(self.hosts))
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{table}")
        try:
            ports = [port for index in range(count) for port in self._add_host(index)]
        except BaseException:
            self.close()
            raise
        self.switch = Switch(ports, random.Random(seed))
        self.callback(self.switch.close)

    def enter(self, host: str) -> list[str]:
        """Return the prefix that runs a command on a host."""
        return ["nsenter", f"--target={self._holders[host]}", "--net", "--uts", "--mount", "--wd"]

    def environment(self) -> dict[str, str]:
        """Return the environment for commands on the hosts."""
        return python_environment() | self._credentials | {INTERFACE: self._interfaces[0]}

    def processes(self, host: str) -> list[psutil.Process]:
        """Return the processes in a host's network namespace."""
        found, own = [], os.readlink(f"/proc/{self._holders[host]}/ns/net")
        for pid in psutil.pids():
            with suppress(OSError, psutil.Error):
                if os.readlink(f"/proc/{pid}/ns/net") == own:
                    found.append(psutil.Process(pid))
        return found

    def start_ray(self, object_store_mb: int) -> str:
        """Start a Ray node on each host, and return the address of the head on the first."""
        options = [f"--peer={address(0)}", f"--interface={self._interfaces[0]}"]
        options.append(f"--object-store-mb={object_store_mb}")
        node = [*PYTHON, "-m", "workflow.runtime.ray_node", *options]
        head = self._ready(self._start([*self.enter(self.hosts[0]), *node]))
        others = [self._start([*self.enter(h), *node, f"--head={head}"]) for h in self.hosts[1:]]
        for process in others:
            self._ready(process)
        return head

    def _ready(self, node: subprocess.Popen[bytes]) -> str:
        message: dict[str, Any] = json.loads(self._first_line(node))
        if message["event"] != "ready":
            raise BillowError(f"A Ray node of the drill did not start: {message.get('why')}")
        return str(message["address"])

    def _first_line(self, process: subprocess.Popen[bytes]) -> bytes:
        assert process.stdout is not None
        if select.select([process.stdout], [], [], START_S)[0] and (
            line := process.stdout.readline()
        ):
            return line
        raise BillowError(f"A host of the drill did not start. See {self._folder / 'hosts.log'}.")

    def _start(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a process that exits when its input closes, as it does if this one dies."""
        process = spawn(
            command,
            environment=self.environment(),
            log=self._folder / "hosts.log",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

        @self.callback
        def stop() -> None:
            with process:
                with suppress(subprocess.TimeoutExpired):
                    process.communicate(timeout=STOP_S)
                process.kill()

        return process

    def _add_host(self, index: int) -> list[Port]:
        host = self.hosts[index]
        holder = self._start([*UNSHARE, "sh", "-c", HOLD, host, str(self._folder / "hosts")])
        self._first_line(holder)
        self._holders[host], ports, commands = holder.pid, [], ["link set lo up"]
        for network, interface in enumerate(self._interfaces):
            with ThreadPoolExecutor(1) as thread:  # only that thread changes its namespace
                file = thread.submit(_open_tap, holder.pid, interface).result()
            self.callback(os.close, file)
            mac = bytes([2, 0, 0, 0, network, index])
            ports.append(Port(name=nic_name(host, interface), file=file, mac=mac, network=network))
            commands += [
                f"link set {interface} address {mac.hex(':')} mtu {MTU} up",
                f"address add {address(index, network)}/24 dev {interface}",
            ]
        batch = [*self.enter(host), _tool("ip"), "-batch", "-"]
        subprocess.run(batch, input="\n".join(commands), text=True, check=True)
        return ports


def _open_tap(pid: int, name: str) -> int:
    """Move this thread to a process's network namespace, and create a TAP device there."""
    with open(f"/proc/{pid}/ns/net", "rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
    file = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(file, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
    return file
