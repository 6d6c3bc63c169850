"""Spread a sequence of chunks over links, and reassemble it. There are no sockets or clocks here.

A chunk is kept until it is acknowledged. When a link fails, its unacknowledged chunks move to the
other links, as in R2CCL (arXiv:2512.25059).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from learners.peers.transport import ExchangeFailed

CHUNK_BYTES = 2**18
WINDOW_S = 0.02  # a link holds unacknowledged data for this long, and at least two chunks
PROBE_S = 1.0  # a link that was idle for this long is measured again
DECAY = 0.9  # of earlier bandwidth measurements, per chunk


@dataclass(frozen=True)
class Chunk:
    """Part of a tensor. `done` is called once it has been acknowledged or filled."""

    number: int
    data: memoryview
    done: Callable[[], None]


@dataclass(eq=False)
class Link:
    """The sending end of a connection. `write` queues a chunk for transmission."""

    write: Callable[[Chunk], None]
    unacknowledged: deque[Chunk] = field(default_factory=deque)
    unacknowledged_bytes: int = 0
    active_at_s: float = -PROBE_S
    measured_bytes: float = 1.0
    measured_s: float = 1e-7

    def time_s(self, more_bytes: int = 0) -> float:
        """Estimate how long the link needs for its current chunks and `more_bytes`."""
        return (self.unacknowledged_bytes + more_bytes) * self.measured_s / self.measured_bytes


class Sender:
    """The chunks on their way to one peer. Call `dispatch` after any change."""

    def __init__(self) -> None:
        self.links: list[Link] = []
        self._waiting: deque[Chunk] = deque()
        self._waiting_bytes = self._count = 0

    def post(self, data: memoryview, done: Callable[[], None]) -> None:
        self._waiting.append(Chunk(self._count, data, done))
        self._waiting_bytes += len(data)
        self._count += 1

    def dispatch(self, now_s: float) -> None:
        """Give waiting chunks to the links that have room."""
        while self._waiting and (link := self._choose(len(self._waiting[0].data), now_s)):
            chunk = self._waiting.popleft()
            if not link.unacknowledged:
                link.active_at_s = now_s
            link.unacknowledged.append(chunk)
            link.unacknowledged_bytes += len(chunk.data)
            self._waiting_bytes -= len(chunk.data)
            link.write(chunk)

    def _choose(self, size: int, now_s: float) -> Link | None:
        for link in self.links:
            if not link.unacknowledged and now_s - link.active_at_s >= PROBE_S:
                return link
        # A slow link must not take a chunk if another could send all the rest sooner.
        limit_s = min((link.time_s(self._waiting_bytes) for link in self.links), default=0.0)
        for link in sorted(self.links, key=lambda link: link.time_s(size)):
            has_room = link.unacknowledged_bytes < 2 * CHUNK_BYTES or link.time_s() < WINDOW_S
            if has_room and link.time_s(size) <= limit_s:
                return link
        return None

    def acknowledge(self, link: Link, now_s: float) -> None:
        """Record that the oldest chunk on a link has arrived."""
        chunk = link.unacknowledged.popleft()
        link.unacknowledged_bytes -= len(chunk.data)
        link.measured_bytes = DECAY * link.measured_bytes + len(chunk.data)
        link.measured_s = DECAY * link.measured_s + now_s - link.active_at_s
        link.active_at_s = now_s
        chunk.done()

    def remove(self, link: Link) -> None:
        """Take back the unacknowledged chunks of a failed link."""
        self.links.remove(link)
        self._waiting.extendleft(reversed(link.unacknowledged))
        self._waiting_bytes += link.unacknowledged_bytes


class Receiver:
    """The chunks expected from one peer. They may arrive early, out of order or repeatedly."""

    def __init__(self) -> None:
        self._expected: dict[int, Chunk] = {}
        self._early: dict[int, bytes] = {}
        self._count = 0

    def post(self, data: memoryview, done: Callable[[], None]) -> None:
        number = self._count
        self._expected[number] = Chunk(number, data, done)
        self._count += 1
        if number in self._early:
            self.deliver(number, self._early.pop(number))

    def deliver(self, number: int, data: bytes | memoryview) -> None:
        """Copy a complete chunk to its buffer. Raises ExchangeFailed if the sizes differ."""
        if number >= self._count:
            self._early.setdefault(number, bytes(data))
        elif chunk := self._expected.pop(number, None):
            if len(data) != len(chunk.data):
                raise ExchangeFailed("a peer sent a tensor of an unexpected size")
            chunk.data[:] = data
            chunk.done()
