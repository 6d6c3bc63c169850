"""Find out which means of communication a learner's process has."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from pathlib import Path

import psutil
import torch
import torch.distributed as dist

from learners.runtime.devices import describe_device
from workflow.averaging.schemes import Capabilities
from workflow.errors import ConfigError


def capabilities(device: torch.device, address: str, interfaces: Sequence[str]) -> Capabilities:
    """Describe this process. The node's `address` is used unless `interfaces` are listed."""
    kernel = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return Capabilities(
        machine=f"{kernel}/{os.stat('/proc/self/ns/net').st_ino}",
        addresses=tuple(map(interface_address, interfaces)) or (address,),
        gpu=str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else "",
        nccl=dist.is_nccl_available(),
        device=describe_device(device),
    )


def interface_address(name: str) -> str:
    """Return the IPv4 address of a network interface; raise ConfigError if it has none."""
    known = {
        interface: entry.address
        for interface, entries in psutil.net_if_addrs().items()
        for entry in reversed(entries)
        if entry.family == socket.AF_INET
    }
    if name not in known:
        raise ConfigError(
            f"cluster.interfaces: host {socket.gethostname()} has no interface '{name}' with an "
            f"IPv4 address. It has {', '.join(sorted(known))}."
        )
    return known[name]


def interfaces_with(addresses: Sequence[str]) -> list[str]:
    """Return the names of the network interfaces that have any of the addresses."""
    return [
        name
        for name, entries in psutil.net_if_addrs().items()
        if any(entry.address in addresses for entry in entries)
    ]


def survey() -> tuple[list[Capabilities], list[str]]:
    """Describe a learner on each GPU, or on the CPU, and name the usable network interfaces."""
    devices = [torch.device("cuda", i) for i in range(torch.cuda.device_count())]
    devices = devices or [torch.device("cpu")]
    up = {name for name, status in psutil.net_if_stats().items() if status.isup}
    addressed = {
        name
        for name, entries in psutil.net_if_addrs().items()
        if any(e.family == socket.AF_INET and not e.address.startswith("127.") for e in entries)
    }
    learners = [capabilities(device, "127.0.0.1", ()) for device in devices]
    return learners, sorted(up & addressed)
