"""An Ethernet switch in user space whose ports can be impaired.

Frames pass between TAP devices, so the kernels on both sides react as they would to a bad cable:
with retransmissions, checksum errors and timeouts.
"""

from __future__ import annotations

import heapq
import itertools
import os
import random
import select
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

QUEUE_S = 0.05  # a rate-limited port discards frames that would wait longer
HEADER_BYTES = 54  # Ethernet, IP and TCP; only later bytes are corrupted
BATCH = 16  # frames read from a port before the next one's turn


@dataclass(frozen=True, kw_only=True)
class Impairment:
    """What a port does to the frames that its host sends ("out"), receives ("in"), or "both"."""

    direction: str = "both"
    peer: str | None = None  # only frames to and from the port with this name
    loss: float = 0.0  # fraction of frames
    corruption: float = 0.0  # fraction of frames with a flipped bit
    delay_s: float = 0.0
    bytes_per_s: float = 0.0  # 0 is unlimited
    burst_bytes: float = 0.0
    max_frame_bytes: float = 2**16
    down_s: float = 0.0  # of every `period_s`
    period_s: float = 1.0


@dataclass(eq=False, kw_only=True)
class Port:
    """A TAP device. `counters` has only what a real switch would show."""

    name: str
    file: int
    mac: bytes
    network: int
    impairment: Impairment | None = None
    counters: Counter[str] = field(default_factory=lambda: Counter(bytes=0, discards=0))
    free_at: dict[str, float] = field(default_factory=dict)  # by direction


class Switch:
    """Forwards frames in a thread until it is closed."""

    def __init__(self, ports: Sequence[Port], rng: random.Random) -> None:
        self.ports, self._rng = {port.name: port for port in ports}, rng
        self._by_mac = {port.mac: port for port in ports}
        self._queue: list[tuple[float, int, int, bytes]] = []  # time, order, file, frame
        self._order, self._closed = itertools.count(), False
        self._thread = threading.Thread(target=self._run, name="switch", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed = True
        self._thread.join()

    def _run(self) -> None:
        with suppress(OSError):  # a real switch does not wait for the hosts' CPUs
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -20)
        files = {port.file: port for port in self.ports.values()}
        while not self._closed:
            wait_s = max(0.0, self._queue[0][0] - time.monotonic()) if self._queue else 0.1
            for file in select.select(files, [], [], wait_s)[0]:
                with suppress(OSError):
                    for _ in range(BATCH):
                        self._forward(files[file], os.read(file, 2**14))
            while self._queue and self._queue[0][0] <= time.monotonic():
                with suppress(OSError):
                    os.write(*heapq.heappop(self._queue)[2:])

    def _forward(self, source: Port, frame: bytes) -> None:
        source.counters["bytes"] += len(frame)
        known = self._by_mac.get(frame[:6])
        for target in (known,) if known else self.ports.values():
            if target is not source and target.network == source.network:
                self._enqueue(source, target, frame)

    def _enqueue(self, source: Port, target: Port, frame: bytes) -> None:
        at, corrupt = time.monotonic(), False
        for port, other, direction in ((source, target, "out"), (target, source, "in")):
            how = port.impairment
            if how is None or how.peer not in (None, other.name):
                continue
            if how.direction not in ("both", direction):
                continue
            if self._rng.random() < how.loss or len(frame) > how.max_frame_bytes:
                return
            if how.bytes_per_s:
                begins = max(port.free_at.get(direction, 0), at - how.burst_bytes / how.bytes_per_s)
                if begins - at > QUEUE_S:
                    port.counters["discards"] += 1
                    return
                port.free_at[direction] = begins + len(frame) / how.bytes_per_s
                at = max(at, port.free_at[direction])
            if at % how.period_s < how.down_s:
                return
            corrupt |= self._rng.random() < how.corruption
            at += how.delay_s
        if corrupt and len(frame) > HEADER_BYTES:  # one bit, which a checksum always detects
            changed = bytearray(frame)
            changed[self._rng.randrange(HEADER_BYTES, len(frame))] ^= 1 << self._rng.randrange(8)
            frame = bytes(changed)
        heapq.heappush(self._queue, (at, next(self._order), target.file, frame))
