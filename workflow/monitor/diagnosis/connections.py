"""Sum this user's TCP statistics by peer, through the kernel interface that `ss` uses.

See sock_diag(7). Starting `ss`, or a general netlink parser, would exceed the agent's CPU budget.
"""

from __future__ import annotations

import os
import socket
import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping

from workflow.monitor.diagnosis.counters import Counters

NETLINK_SOCK_DIAG, BY_FAMILY, DUMP_REQUEST, INFO_ATTRIBUTE = 4, 20, 0x301, 2
ESTABLISHED = 1 << 1
REQUEST = struct.Struct("=IHHII BBBxI48x")
HEADER, ATTRIBUTE = struct.Struct("=IH"), struct.Struct("=HH")
DESTINATION, COOKIE, USER, ATTRIBUTES = 40, 60, 80, 88  # offsets in a reply
# The fields of struct tcp_info that are named in `sample`
INFO = struct.Struct("=4xB 63xI 28xI 16xQQ 20xI QQ 40xI 4xI")
TOTALS = ("retransmits", "sent_bytes", "received_bytes", "segments", "busy_us", "spurious", "gaps")


class Connections:
    """Tracks established connections. Raises OSError if the kernel does not list them."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG)
        self._user = struct.pack("=I", os.geteuid())
        self._before: dict[bytes, tuple[int, ...]] = {}
        self._known: set[str] = set()

    def sample(self, peers: Mapping[str, str]) -> dict[str, Counters]:
        """Return statistics since the previous call for peers, given their names by address."""
        names = {socket.inet_aton(address): name for address, name in peers.items()}
        found: dict[str, Counters] = defaultdict(lambda: defaultdict(int))
        before, self._before = self._before, {}
        for name, cookie, info in self._dump(names):
            backoff, rtt_us, again, sent, received, segments, rate, busy_us, spurious, gaps = info
            now = self._before[cookie] = again, sent, received, segments, busy_us, spurious, gaps
            then = before.get(cookie, (0,) * len(now) if name in self._known else now)
            if now == then and not backoff:
                continue
            peer = found[name]
            for key, new, old in zip(TOTALS, now, then, strict=True):
                if new > old:
                    peer[key] += new - old
            if backoff:
                peer["backoff"] = max(peer["backoff"], backoff)
            if sent - then[1] > peer["busiest_bytes"]:
                peer.update(busiest_bytes=sent - then[1], rtt_us=rtt_us, bytes_per_s=rate)
        self._known = set(peers.values())
        return found

    def _dump(self, names: Mapping[bytes, str]) -> Iterator[tuple[str, bytes, tuple[int, ...]]]:
        for family, skip in ((socket.AF_INET, 0), (socket.AF_INET6, 12)):  # Ray maps IPv4 to IPv6
            for data, at, end in self._replies(family):
                name = names.get(data[at + DESTINATION + skip : at + DESTINATION + skip + 4])
                if name is None or data[at + USER : at + USER + 4] != self._user:
                    continue
                cookie, place = data[at + COOKIE : at + COOKIE + 8], at + ATTRIBUTES
                while place < end:
                    length, kind = ATTRIBUTE.unpack_from(data, place)
                    if kind == INFO_ATTRIBUTE:  # older kernels have fewer fields
                        info = data[place + 4 : place + length].ljust(INFO.size, b"\0")
                        yield name, cookie, INFO.unpack_from(info)
                        break
                    place += (length + 3) & ~3

    def _replies(self, family: int) -> Iterator[tuple[bytes, int, int]]:
        header = REQUEST.size, BY_FAMILY, DUMP_REQUEST, 0, 0
        wanted = family, socket.IPPROTO_TCP, 1 << (INFO_ATTRIBUTE - 1), ESTABLISHED
        self._socket.send(REQUEST.pack(*header, *wanted))
        while True:
            data, at = self._socket.recv(2**16), 0
            while at < len(data):
                length, kind = HEADER.unpack_from(data, at)
                if kind != BY_FAMILY:  # the end, with an error code
                    code = -struct.unpack_from("=i", data, at + 16)[0]
                    if code > 0 and family == socket.AF_INET:
                        raise OSError(code, os.strerror(code))
                    return
                yield data, at, at + length
                at += (length + 3) & ~3

    def close(self) -> None:
        self._socket.close()
