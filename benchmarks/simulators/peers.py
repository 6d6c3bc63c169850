"""Run an all-reduce between threads over real transports, for tests and benchmarks."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from learners.peers.transport import Transport
from learners.peers.worker import make_transport
from workflow.averaging.schemes import GroupSpec


def together[Member, Result](
    work: Callable[[Member], Result], members: Sequence[Member]
) -> list[Result]:
    """Call `work` for all members concurrently."""
    with ThreadPoolExecutor(len(members)) as threads:
        return list(threads.map(work, members))


@contextmanager
def local_group(scheme: str, size: int, *, capacity: int = 2**24) -> Iterator[list[Transport]]:
    """Yield transports that are connected over loopback or shared memory."""
    secret = secrets.token_bytes(32)
    here = ("127.0.0.1",)
    transports = [
        make_transport(
            GroupSpec(
                scheme=scheme, rank=i, size=size, addresses=here, timeout_s=60, secret=secret
            ),
            capacity,
        )
        for i in range(size)
    ]
    try:
        endpoints = [transport.endpoint for transport in transports]
        together(lambda transport: transport.connect(endpoints), transports)
        yield transports
    finally:
        for transport in transports:
            transport.close()
