"""The interface for exchanging tensors between the learners of a group.

A transport serves one group. After any failure it is closed, which also unblocks the peers, and the
driver forms a new group. Only raw values travel: both sides know all sizes in advance.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, reduce
from typing import Any

import torch
from torch import Tensor

from workflow.averaging.blocks import FaultKind
from workflow.averaging.schemes import GroupSpec
from workflow.errors import BillowError
from workflow.monitor.diagnosis import activity

Messages = Mapping[int, Sequence[Tensor]]  # contiguous 1-D tensors by peer rank; may be empty
Call = tuple[list[Tensor], list[Tensor]]  # one incoming and one outgoing tensor for each rank

# Work that yields before it waits for peers, so that the ranks of an inline run can take turns.
type Exchanges[Result] = Generator[None, None, Result]


@dataclass(frozen=True, eq=False)
class Routes:
    """One rank's part of an exchange, which many steps may repeat; see `Transport.start`.

    Attributes:
        depth: No rank sends another more tensors. All ranks state the same number.
    """

    send: Messages
    receive: Messages
    depth: int
    _calls: list[Call] = field(default_factory=list)

    @cached_property
    def sent_bytes(self) -> int:
        return sum(tensor.nbytes for tensors in self.send.values() for tensor in tensors)

    def calls(self, ranks: int, device: torch.device) -> Sequence[Call]:
        """Return the arguments of as many all-to-alls as the depth, padded with empty tensors."""
        for place in range(len(self._calls), self.depth):
            nothing = torch.empty(0, dtype=torch.float32, device=device)
            incoming, outgoing = [nothing] * ranks, [nothing] * ranks
            for messages, by_rank in ((self.receive, incoming), (self.send, outgoing)):
                for peer, tensors in messages.items():
                    by_rank[peer] = tensors[place] if place < len(tensors) else nothing
            self._calls.append((incoming, outgoing))
        return self._calls


def complete[Result](work: Exchanges[Result]) -> Result:
    """Run exchanges to their end, and return the result."""
    try:
        while True:
            next(work)
    except StopIteration as end:
        result: Result = end.value
        return result


class ExchangeFailed(BillowError):
    """A peer disconnected or sent unusable values."""

    kind = FaultKind.EXCHANGE


class ExchangeTimeout(ExchangeFailed):
    """A peer did not respond in time."""

    kind = FaultKind.TIMEOUT


def peer_disconnected(cause: object = "") -> ExchangeFailed:
    """Return the error for a peer that has left, usually after a fault that it reports itself."""
    error = ExchangeFailed(f"a peer disconnected: {cause}" if cause else "a peer disconnected")
    error.kind = FaultKind.DISCONNECTED
    return error


def fault_kind(error: Exception) -> FaultKind:
    """Return the kind of an error that was raised during an exchange."""
    return error.kind if isinstance(error, ExchangeFailed) else FaultKind.EXCHANGE


class Transport(ABC):
    """One learner's connections to the rest of its group. Construction starts listening.

    Attributes:
        endpoint: Plain values that tell peers how to connect.
        device: Where the tensors of a message must be.
        overlaps: Whether transfers proceed in the background after `start`. Otherwise the
            transport returns views, and leaves the receiving buffers alone.
        sent_bytes: Payload sent so far.
        waited_s: Time spent so far in waiting for peers.
        timeout_s: How long to wait for peers. May be changed between exchanges.
    """

    endpoint: Any = None
    device = torch.device("cpu")
    overlaps = True

    def __init__(self, group: GroupSpec) -> None:
        self.group = group
        self.timeout_s = group.timeout_s
        self.sent_bytes = 0
        self.waited_s = 0.0
        self._waiting_since: float | None = None
        self._sums: deque[tuple[Tensor, Tensor, Callable[[], Messages]]] = deque()

    @abstractmethod
    def connect(self, endpoints: Sequence[Any]) -> None:
        """Connect to the peers, given all endpoints by rank. Raises ExchangeFailed."""

    @abstractmethod
    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        """Start an exchange. All members start and finish their exchanges in the same order.

        Args:
            send: Tensors to send. They must stay unchanged until the next exchange has finished.
            receive: Buffers of the types and sizes that the peers send.

        Returns:
            A function that waits for the exchange and returns the received tensors, or raises
            ExchangeFailed. They are the given buffers, or read-only views that are valid until the
            next exchange starts.
        """

    def all_to_all(self, routes: Routes) -> Callable[[], Messages]:
        """Like `start`, for an exchange that NCCL can take in a few calls for all peers."""
        return self.start(routes.send, routes.receive)

    def all_gather(self, out: Tensor, own: Tensor) -> Callable[[], None]:
        """Start filling a vector with equal parts from all ranks, which may be relayed by others.

        Returns:
            A function that waits for it, or raises ExchangeFailed.
        """
        parts = dict(enumerate(out.view(self.group.size, -1)))
        parts.pop(self.group.rank).copy_(own)
        finish = self.start(dict.fromkeys(parts, (own,)), {i: [part] for i, part in parts.items()})

        def wait() -> None:
            received = finish()
            for peer, part in parts.items():
                part.copy_(received[peer][0])

        return wait

    def all_reduce(self, values: Tensor) -> Callable[[], None]:
        """Start replacing a contiguous 1-D tensor with its sum over all members.

        All members start the same sums in the same order. By default each sends its values to all
        others, which suits only transports within one process.

        Returns:
            A function that waits for this sum and all earlier ones, or raises ExchangeFailed.
        """
        rank = self.group.rank
        peers = [peer for peer in range(self.group.size) if peer != rank]
        own = values.clone() if peers else values
        receive = {peer: [torch.empty_like(values)] for peer in peers}
        self._sums.append((values, own, self.start({peer: [own] for peer in peers}, receive)))

        def wait() -> None:
            while self._sums:
                target, addend, finish = self._sums.popleft()
                addends = {**finish(), rank: [addend]}
                target.copy_(reduce(torch.add, (addends[i][0] for i in sorted(addends))))

        return wait

    @abstractmethod
    def close(self) -> None:
        """Disconnect without blocking. Pending exchanges of the peers fail."""

    def allocate(self, size: int) -> Tensor:
        """Return a float32 buffer (size,) that is efficient to send from."""
        pinned = self.device.type == "cpu" and torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        return torch.empty(size, dtype=torch.float32, device=self.device, pin_memory=pinned)

    def discard(self, buffer: Tensor) -> None:  # noqa: B027
        """Let a buffer from `allocate` lose its values, to save memory until it is next written."""

    def waiting_for(self, rank: int | None) -> None:
        """Record which peer this learner now waits for, if any."""
        now = time.perf_counter()
        since = self._waiting_since
        self._waiting_since = None if rank is None else now
        if since is not None:
            self.waited_s += now - since
        members = self.group.members
        if members:
            activity.wait_for(None if rank is None else members[rank])

    def events(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the journal events since the last call, as (name, fields); "peer" is a rank."""
        return []


def exchange_into(transport: Transport, send: Messages, receive: Messages) -> Exchanges[None]:
    """Exchange tensors, and fill the given buffers even if the transport returns views."""
    wait = transport.start(send, receive)
    yield
    received = wait()
    for peer, targets in receive.items():
        for target, values in zip(targets, received[peer], strict=True):
            target.copy_(values)


def exchange_chunks(transport: Transport, values: Tensor) -> Exchanges[None]:
    """Send a chunk to all peers with each of the two collectives of a robust rule, as a test."""
    group = transport.group
    chunk = values[: max(1, len(values) // group.size)]
    chunks = transport.allocate(len(chunk) * group.size)
    receive = {peer: [part] for peer, part in enumerate(chunks.view(group.size, -1))}
    del receive[group.rank]
    wait = transport.all_to_all(Routes({peer: [chunk] for peer in receive}, receive, 1))
    yield
    wait()
    gathered = transport.all_gather(chunks, chunk)
    yield
    gathered()
