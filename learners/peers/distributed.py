"""Exchange tensors with torch.distributed: Gloo between CPUs, NCCL between GPUs.

The process group is private, so it can be rebuilt after a failure and does not interfere with a
model's own use of torch.distributed.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed

from learners.peers.transport import ExchangeFailed, ExchangeTimeout, Messages, Transport
from workflow.averaging.schemes import GroupSpec

dist: Any = torch.distributed  # its back ends have incomplete type stubs


class GlooTransport(Transport):
    """Point-to-point transfers over TCP. Rank 0 hosts the rendezvous store."""

    def __init__(self, group: GroupSpec) -> None:
        super().__init__(group)
        self._store: Any = None
        self._backend: Any = None
        self._pending: list[list[Any]] = []
        if group.rank == 0:
            # Without a socket of ours, the store would listen on all interfaces.
            address = group.addresses[0]
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            listener = socket.create_server((address, 0), family=family)
            self.endpoint = listener.getsockname()[:2]
            self._store = dist.TCPStore(
                *self.endpoint,
                is_master=True,
                wait_for_workers=False,
                timeout=self._timeout(),
                master_listen_fd=listener.detach(),
            )

    def connect(self, endpoints: Sequence[Any]) -> None:
        try:
            if self._store is None:
                self._store = dist.TCPStore(*endpoints[0], timeout=self._timeout())
            self._backend = self._open(dist.PrefixStore(self.group.secret.hex(), self._store))
        except RuntimeError as e:
            raise ExchangeFailed(f"cannot connect to the other learners: {e}") from None

    def _open(self, store: Any) -> Any:
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=self.group.addresses[0])]
        options._timeout, options._threads = self._timeout(), 1
        return dist.ProcessGroupGloo(store, self.group.rank, self.group.size, options)

    def _timeout(self) -> timedelta:
        return timedelta(seconds=self.timeout_s)

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        self.sent_bytes += sum(t.nbytes for tensors in send.values() for t in tensors)
        try:
            self._pending.append(transfers := self._post(send, receive))
        except RuntimeError as e:
            raise ExchangeFailed(f"a peer disconnected: {e}") from None

        def wait() -> Messages:
            began = time.monotonic()
            try:
                while transfers:
                    transfers.pop(0).wait(self._timeout())
            except RuntimeError as e:
                if time.monotonic() - began >= self.timeout_s:
                    raise ExchangeTimeout(f"no response for {self.timeout_s:g} s") from None
                raise ExchangeFailed(f"a peer disconnected: {e}") from None
            self._pending.remove(transfers)
            return receive

        return wait

    def _post(self, send: Messages, receive: Messages) -> list[Any]:
        return [
            getattr(self._backend, operation)([tensor], peer, 0)
            for operation, messages in (("recv", receive), ("send", send))
            for peer, tensors in messages.items()
            for tensor in tensors
            if tensor.numel()
        ]

    def close(self) -> None:
        if self._backend is not None:
            self._backend.abort()
        for transfers in self._pending:  # they would keep the connections open
            transfers.clear()
        self._backend = self._store = None


class NcclTransport(GlooTransport):
    """Transfers between GPUs, without a copy to host memory."""

    def __init__(self, group: GroupSpec) -> None:
        super().__init__(group)
        self.device = torch.device("cuda", torch.cuda.current_device())

    def _open(self, store: Any) -> Any:
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = self._timeout()
        backend = dist.ProcessGroupNCCL(store, self.group.rank, self.group.size, options)
        # Batched transfers need a communicator, which all ranks must create together.
        backend.allreduce([torch.zeros(1, device=self.device)]).wait(self._timeout())
        return backend

    def _post(self, send: Messages, receive: Messages) -> list[Any]:
        if not any(t.numel() for side in (send, receive) for ts in side.values() for t in ts):
            return []
        self._backend._start_coalescing()  # separate transfers in both directions would deadlock
        super()._post(send, receive)
        return [self._backend._end_coalescing()]
