"""Measure loss and delay between agents with small UDP datagrams.

The kernel timestamps each arrival, so a busy receiver adds no delay. A one-way delay includes the
offset between two clocks, which cancels in the sum of both directions.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.monitor.diagnosis.counters import Counters

SO_TIMESTAMPNS = 35
PROBE, STAMP = struct.Struct("!8sQd?"), struct.Struct("ll")  # token, number, time, is large
MAX_MTU, HEADER_BYTES = 9000, 28
PATIENCE_S = 10.0  # for the first probe of a peer
MAX_BACKLOG = 1000  # datagrams read per call


@dataclass
class _Peer:
    name: str
    added_at: float = field(default_factory=time.monotonic)
    number: int = 0  # of the last small probe that arrived
    received_at: float = 0.0
    lost: int = 0
    silence_s: float = 0.0
    delays_s: list[float] = field(default_factory=list)
    large_delays_s: list[float] = field(default_factory=list)


class Prober:
    """Exchanges probes over one interface with peers that have the same 8-byte token."""

    def __init__(self, address: str, *, mtu: int, token: bytes) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**20)
        self._socket.bind((address, 0))
        self.endpoint = self._socket.getsockname()
        self._token, self._large_bytes = token, min(mtu, MAX_MTU) - HEADER_BYTES
        self._peers: dict[tuple[Any, ...], _Peer] = {}
        self._number = 0

    def set_peers(self, endpoints: Mapping[str, Sequence[Any]]) -> None:
        """Choose the peers, as (address, port) by name."""
        self._peers = {
            (*where,): self._peers.get((*where,)) or _Peer(name)
            for name, where in endpoints.items()
        }

    def send(self, *, large: bool = False) -> None:
        """Send one probe to each peer. A large one fills a frame."""
        self._number += not large
        for endpoint in self._peers:
            data = PROBE.pack(self._token, self._number, time.time(), large)
            try:
                self._socket.sendto(data.ljust(self._large_bytes) if large else data, endpoint)
            except OSError:
                continue  # the peer counts it as lost

    def sample(self) -> dict[str, Counters]:
        """Return what arrived since the previous call, from each peer that ever sent a probe."""
        self._receive()
        found, now = {}, time.time()
        for peer in (peer for peer in self._peers.values() if peer.number):
            delays = peer.delays_s
            values = {
                "received": len(delays),
                "lost": peer.lost,
                "silence_s": round(max(peer.silence_s, now - peer.received_at), 3),
            }
            if delays:
                values["delay_s"] = round(min(delays), 6)
                values["queue_s"] = round(sum(delays) / len(delays) - min(delays), 6)
            if peer.large_delays_s:
                values["large_delay_s"] = round(min(peer.large_delays_s), 6)
            found[peer.name] = values
            peer.lost, peer.silence_s, peer.delays_s, peer.large_delays_s = 0, 0.0, [], []
        return found

    def silent_peers(self) -> list[str]:
        """Return the peers from which no probe has ever arrived."""
        due = time.monotonic() - PATIENCE_S
        return [p.name for p in self._peers.values() if not p.number and p.added_at < due]

    def _receive(self) -> None:
        for _ in range(MAX_BACKLOG):
            try:
                data, extras, _, sender = self._socket.recvmsg(PROBE.size, 64)
            except OSError:
                return
            peer = self._peers.get(sender)
            if peer is None or len(data) != PROBE.size or data[:8] != self._token or not extras:
                continue
            _, number, sent_at, large = PROBE.unpack(data)
            seconds, nanoseconds = STAMP.unpack(extras[0][2])
            at = seconds + nanoseconds / 1e9
            if large:
                peer.large_delays_s.append(at - sent_at)
            elif number > peer.number:
                if peer.number:
                    peer.lost += number - peer.number - 1
                    peer.silence_s = max(peer.silence_s, at - peer.received_at)
                peer.number, peer.received_at = number, at
                peer.delays_s.append(at - sent_at)

    def close(self) -> None:
        self._socket.close()
