"""Exchange tensors with torch.distributed: Gloo between CPUs, NCCL between GPUs.

The process group is private, so it can be rebuilt after a failure and does not interfere with a
model's own use of torch.distributed.

Neither back end reliably notices a dead peer: Gloo, for one, keeps waiting for a transfer that was
under way. Their blocking calls therefore run in a thread, and the caller stops waiting when the
rendezvous reports that a member has left. An abandoned thread ends at the timeout.
"""

from __future__ import annotations

import math
import os
import threading
import time
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, ClassVar

import torch
import torch.distributed
from torch import Tensor

from learners.peers.capabilities import interfaces_with
from learners.peers.rendezvous import Rendezvous
from learners.peers.transport import (
    ExchangeFailed,
    ExchangeTimeout,
    Messages,
    Routes,
    Transport,
    peer_disconnected,
)
from workflow.averaging.schemes import GroupSpec
from workflow.system.device_errors import is_device_error
from workflow.system.processes import run_in_background

dist: Any = torch.distributed  # its back ends have incomplete type stubs

DATA, UNUSED = 0, 1  # message tags
GRACE_S = 5.0  # added to the back end's timeout, so that ours expires first
LAG_S = 600.0  # the same for a sum, whose timeout runs from its start and not from our wait
POLL_S = 1e-4
STUCK_S = 10.0  # longest wait for a call into NCCL before an abort


def _failure(error: Exception, otherwise: ExchangeFailed) -> Exception:
    """Return a new exception, since the old one's traceback would keep the back end alive."""
    text = f"{type(error).__name__}: {error}"
    if is_device_error(text):  # this learner's own fault
        return RuntimeError(text)
    return otherwise


class ProcessGroupTransport(Transport):
    """Collectives and point-to-point transfers in a process group."""

    def __init__(self, group: GroupSpec) -> None:
        super().__init__(group)
        self._backend: Any = None
        self._pending: deque[list[tuple[int | None, Any]]] = deque()  # (peer, transfer) by exchange
        self._finished = 0  # exchanges that nobody has waited for yet
        self._works: deque[Any] = deque()  # the sums that are under way
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._errors: SimpleQueue[Exception | None] = SimpleQueue()  # None for a successful call
        self._store = Rendezvous(group, self._on_end)
        self.endpoint = self._store.endpoint
        self._thread = threading.Thread(target=self._serve, name="billow-transfers", daemon=True)
        self._thread.start()

    @abstractmethod
    def _open(self) -> None:
        """Create the back end."""

    @abstractmethod
    def _finish(self, transfer: Any) -> None:
        """Wait for a transfer."""

    @abstractmethod
    def _abort(self, backend: Any) -> None:
        """Stop all transfers."""

    def connect(self, endpoints: Sequence[Any]) -> None:
        self._call(partial(self._store.connect, endpoints))
        self._call(self._open)

    def start(self, send: Messages, receive: Messages) -> Callable[[], Messages]:
        return self._exchange(partial(self._post, send, receive), Routes(send, receive, 0))

    def all_gather(self, out: Tensor, own: Tensor) -> Callable[[], None]:
        def post() -> None:
            with self._using() as backend:
                self._pending[-1].append((None, backend._allgather_base(out, own)))

        self.sent_bytes += own.nbytes * (self.group.size - 1)
        self._begin(post)
        return self._wait_for_oldest

    def _exchange(self, post: Callable[[], None], routes: Routes) -> Callable[[], Messages]:
        self.sent_bytes += routes.sent_bytes
        self._begin(post)

        def wait() -> Messages:
            self._wait_for_oldest()
            return routes.receive

        return wait

    def _begin(self, post: Callable[[], None]) -> None:
        """Let a function add the transfers of a new exchange to `_pending`."""
        self._store.raise_if_ended()
        self._pending.append([])
        try:
            post()
        except RuntimeError as e:
            raise _failure(e, peer_disconnected(e)) from None

    def _wait_for_oldest(self) -> None:
        """A collective group finishes all exchanges in one call, as each call takes time."""
        if not self._finished:
            count = len(self._pending) if self.group.collective else 1
            self._timed_call(partial(self._finish_oldest, count))
            self._finished = count
        self._finished -= 1

    def all_reduce(self, values: Tensor) -> Callable[[], None]:
        size = self.group.size
        options = dist.AllreduceOptions()
        options.timeout = timedelta(seconds=self.timeout_s + LAG_S)
        self.sent_bytes += 2 * values.nbytes * (size - 1) // size
        try:
            with self._using() as backend:
                self._works.append(backend.allreduce([values], options))
        except RuntimeError as e:
            raise _failure(e, peer_disconnected(e)) from None
        return self._wait_for_sums

    def _wait_for_sums(self) -> None:
        self._timed_call(self._finish_sums)

    def _timed_call(self, function: Callable[[], None]) -> None:
        """Count all of a call as waiting, also if it waits for no peer in particular."""
        waited_s = self.waited_s
        began = time.perf_counter()
        try:
            self._call(function)
        finally:
            self.waited_s = waited_s + time.perf_counter() - began

    def _finish_sums(self) -> None:
        while self._works:
            self._finish(self._works.popleft())

    @contextmanager
    def _using(self) -> Iterator[Any]:
        """Yield the back end, or raise ExchangeFailed if a member has left."""
        self._store.raise_if_ended()
        yield self._backend

    def _post(self, send: Messages, receive: Messages) -> None:
        for operation, messages in (("recv", receive), ("send", send)):
            for peer, tensors in messages.items():
                for tensor in filter(torch.numel, tensors):
                    transfer = getattr(self._backend, operation)([tensor], peer, DATA)
                    self._pending[-1].append((peer, transfer))

    def _finish_oldest(self, count: int) -> None:
        for _ in range(count):
            for peer, transfer in self._pending[0]:
                if not self._store.ended:  # an abandoned thread waits for nobody
                    self.waiting_for(peer)
                self._finish(transfer)
            self._pending.popleft()

    def _on_end(self) -> None:
        """Runs in the rendezvous thread once any member, including this one, has left."""
        self._errors.put(peer_disconnected())

    def _timeout(self) -> timedelta:
        return timedelta(seconds=self.timeout_s + GRACE_S)

    def _call(self, function: Callable[[], None]) -> None:
        """Run a function in the thread, until it returns, a member leaves or time runs out."""
        self._store.raise_if_ended()
        self._calls.put(function)
        try:
            error = self._errors.get(timeout=self.timeout_s)
        except Empty:
            raise ExchangeTimeout(f"no response for {self.timeout_s:g} s") from None
        finally:
            self.waiting_for(None)
        if error is not None:
            raise error

    def _serve(self) -> None:
        for function in iter(self._calls.get, None):
            try:
                function()
                self._errors.put(None)
            except Exception as e:
                unreachable = ExchangeFailed(f"cannot reach the other learners: {e}")
                self._errors.put(_failure(e, unreachable))
        self._release()  # _open may have finished after close

    def _release(self) -> None:
        backend = self._backend
        self._backend = None
        if backend is not None:
            self._abort(backend)
        self._pending.clear()
        self._works.clear()

    def close(self) -> None:
        self._store.close()
        self._release()
        self._calls.put(None)


class GlooTransport(ProcessGroupTransport):
    """Transfers over TCP."""

    def _open(self) -> None:
        group = self.group
        if group.collective:  # Gloo's threads inherit this, or each message interrupts the pass
            run_in_background()
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=group.addresses[0])]
        options._timeout = self._timeout()
        options._threads = 2 if group.collective else 1  # as in DDP, two buckets travel at once
        self._backend = dist.ProcessGroupGloo(self._store, group.rank, group.size, options)

    def _finish(self, transfer: Any) -> None:
        transfer.wait(self._timeout())

    def _abort(self, backend: Any) -> None:
        # Gloo's abort() does nothing, but a timeout on any open connection closes all of them.
        for peer in set(range(self.group.size)) - {self.group.rank}:
            with suppress(RuntimeError):
                backend.recv([torch.empty(1)], peer, UNUSED).wait(timedelta(milliseconds=1))


class NcclCollectives(ProcessGroupTransport):
    """Collectives between GPUs, without a copy to host memory.

    NCCL's kernels wait for a dead peer until the communicator is aborted, and the main thread may
    be waiting for those kernels. The rendezvous thread therefore aborts.
    """

    _closing: ClassVar[list[threading.Thread]] = []  # of this process's earlier groups

    def __init__(self, group: GroupSpec) -> None:
        self._require_aborted()
        self.device = torch.device("cuda", torch.cuda.current_device())
        # Otherwise PyTorch starts a watchdog, which ends this process when a peer fails.
        os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
        # An abort must wait for a start that hangs, by default for half an hour.
        os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(group.timeout_s)))
        # Otherwise the first sum of each size connects, and waits for its peers in the caller.
        os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")
        # Otherwise a transfer between two ranks may pass through a third on the sender's node.
        os.environ.setdefault("NCCL_PXN_DISABLE", "1")
        if names := interfaces_with(group.addresses):
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "=" + ",".join(names))
        self._in_nccl = threading.Lock()  # NCCL forbids aborting during another thread's call
        super().__init__(group)

    def _require_aborted(self) -> None:
        """Refuse to start beside a communicator that hangs. Only a new process gets rid of it."""
        until = time.monotonic() + 2 * STUCK_S
        while self._closing:
            self._closing[0].join(max(0.0, until - time.monotonic()))
            if self._closing[0].is_alive():
                raise ExchangeFailed("NCCL has not returned from an earlier start or abort")
            del self._closing[0]

    def _open(self) -> None:
        torch.cuda.set_device(self.device)  # of this thread
        group = self.group
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = self._timeout()
        if torch.cuda.nccl.version()[:2] != (2, 26):  # type: ignore[no-untyped-call]
            options.config.blocking = 0  # lets another thread abort it, but hangs in that version
        with self._using():
            self._backend = dist.ProcessGroupNCCL(self._store, group.rank, group.size, options)
            # The first call creates the communicator, and waits for all ranks.
            first = self._backend.allreduce([torch.zeros(1, device=self.device)])
        self._finish(first)

    def all_to_all(self, routes: Routes) -> Callable[[], Messages]:
        # The call may wait for peers to connect, so it runs in the thread.
        post = partial(self._post_to_all, routes, torch.cuda.current_stream(self.device))
        return self._exchange(partial(self._call, post), routes)

    def _post_to_all(self, routes: Routes, stream: torch.cuda.Stream) -> None:
        with self._using() as backend, torch.cuda.stream(stream):
            for incoming, outgoing in routes.calls(self.group.size, self.device):
                self._pending[-1].append((None, backend.alltoall(incoming, outgoing)))

    @contextmanager
    def _using(self) -> Iterator[Any]:
        with self._in_nccl, super()._using() as backend:
            yield backend

    def _finish(self, transfer: Any) -> None:
        # The timeout of wait() would count from the start of the transfer.
        while True:
            with self._using():
                if transfer.is_completed():
                    transfer.wait()  # raises if it failed
                    return
            time.sleep(POLL_S)

    def _on_end(self) -> None:
        super()._on_end()
        self._release()

    def _release(self) -> None:
        # A call that takes this long is polling for a dead peer, which only the abort ends.
        locked = self._in_nccl.acquire(timeout=STUCK_S)
        try:
            super()._release()
        finally:
            if locked:
                self._in_nccl.release()

    def _abort(self, backend: Any) -> None:
        with suppress(RuntimeError):
            backend.abort()

    def close(self) -> None:
        self._store.close()  # its thread aborts, which can block
        self._calls.put(None)
        self._closing.extend([self._thread, self._store.thread])
