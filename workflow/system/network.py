"""Find local addresses, interfaces and connections. Nothing here sends a packet to a peer."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

import psutil

from workflow.errors import ConfigError

INTERFACE = "BILLOW_INTERFACE"  # environment variable: the interface that streams advertise
LOOPBACK = "127.0.0.1"
ESTABLISHED = "01"  # a socket state in /proc/net/tcp


def local_addresses() -> dict[str, str]:
    """Map each IPv4 address of this host to the name of its interface."""
    return {
        entry.address: name
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family == socket.AF_INET
    }


def is_loopback(address: str) -> bool:
    """Return whether an IPv4 address is reachable only from its own host."""
    return address.startswith("127.")


def address_towards(peer: str) -> str | None:
    """Return the local address on the route to a host, or None if there is no route."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((peer, 1))  # only consults the routing table
        return str(probe.getsockname()[0])
    return None


def node_address(*, peer: str, interface: str | None = None) -> str:
    """Return the address at which the host `peer` can reach this one.

    Raises:
        ConfigError: `interface` is given, but has no IPv4 address on this host.
    """
    local = local_addresses()
    if interface is None:
        candidates = [address_towards(peer), address_towards(socket.gethostname()), *local]
        return next((a for a in candidates if a and not is_loopback(a)), LOOPBACK)
    for address, name in local.items():
        if name == interface:
            return address
    raise ConfigError(
        f"{socket.gethostname()} has no interface '{interface}' with an IPv4 address. Choose from "
        f"{', '.join(sorted(set(local.values())))}."
    )


def established_ports() -> set[tuple[int, int]] | None:
    """Return the (local, remote) ports of this host's TCP connections, or None if unknown.

    A writer asks this in every iteration, and psutil would scan all open files of the host.
    """
    try:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    except OSError:
        return None
    return {(int(r[1][-4:], 16), int(r[2][-4:], 16)) for r in rows if r[3] == ESTABLISHED}
