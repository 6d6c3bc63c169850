"""Processes that run functions for a test, and functions that operate a transport in them.

They are forked from one server, so that PyTorch is imported only once.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from types import SimpleNamespace

import psutil
import torch

from learners.peers.distributed import GlooTransport
from learners.peers.links.multi_link import MultiLinkTransport
from learners.peers.shared_memory import SharedMemoryTransport
from workflow.averaging.schemes import GroupSpec

PATIENCE_S = 60
NEVER_S = 3600  # a test that depends on this timeout fails
TRANSPORTS = {
    "gloo": GlooTransport,
    "multi_link": MultiLinkTransport,
    "shared_memory": lambda group: SharedMemoryTransport(group, 2**27),
}


class Member:
    """Runs `function(state, *args)` in its process; `state` persists between calls."""

    def __init__(self, pipe):
        self.pipe = pipe
        self.process = psutil.Process(self.result())

    def begin(self, function, *args):
        self.pipe.send((function, args))
        return self

    def result(self):
        assert self.pipe.poll(PATIENCE_S), "the process hangs"
        if isinstance(value := self.pipe.recv(), Exception):
            raise value
        return value

    def __call__(self, function, *args):
        return self.begin(function, *args).result()

    def freeze(self):
        self.process.suspend()
        until(lambda: self.process.status() == psutil.STATUS_STOPPED)


class Server:
    """Forks members. `prefix` is a command that wraps it, and `log` receives all output."""

    def __init__(self, log, *prefix):
        self.log, self._members = log, []
        self._socket, theirs = socket.socketpair()
        with theirs, open(log, "a") as output:
            self._process = subprocess.Popen(
                [*prefix, sys.executable, "-c", f"import {__name__} as m; m.serve()"],
                stdin=theirs,
                stdout=output,
                stderr=output,
                cwd=Path(__file__).parents[2],
                env=os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
            )

    def fork(self, count):
        for _ in range(count):
            ours, theirs = Pipe()
            with theirs:
                socket.send_fds(self._socket, [b"f"], [theirs.fileno()])
            self._members.append(Member(ours))
        return self._members[-count:]

    def clear(self):
        """Kill all members and return their output."""
        for member in self._members:
            with member.pipe, suppress(psutil.NoSuchProcess):
                member.process.kill()
        self._members, output = [], self.log.read_text()
        self.log.write_text("")
        return output

    def close(self):
        self._socket.close()
        self._process.kill()
        self._process.wait()


def serve():
    import pytest  # noqa: F401  (the members import test modules)

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = socket.socket(fileno=0)
    while files := socket.recv_fds(requests, 1, 1)[1]:
        with Connection(files[0]) as pipe:
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                with suppress(EOFError, ConnectionError):
                    _run_calls(pipe)
                os._exit(0)


def _run_calls(pipe):
    state = SimpleNamespace()
    pipe.send(os.getpid())
    while True:
        function, args = pipe.recv()
        try:
            pipe.send(function(state, *args))
        except Exception as e:
            e.add_note(traceback.format_exc())
            pipe.send(e)


def until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met"
        time.sleep(0.01)


def on_all(members, function, *args):
    return [member.result() for member in [one.begin(function, *args) for one in members]]


def groups(scheme, size, addresses=lambda rank: ("127.0.0.1", "127.0.0.2")):
    shared = {"scheme": scheme, "size": size, "timeout_s": NEVER_S, "secret": os.urandom(32)}
    return [GroupSpec(rank=rank, addresses=addresses(rank), **shared) for rank in range(size)]


def listen_all(members, scheme, **options):
    specs = groups(scheme, len(members), **options)
    return [member(listen, group) for member, group in zip(members, specs, strict=True)]


def form(members, scheme, **options):
    on_all(members, connect, listen_all(members, scheme, **options))


def listen(state, group):
    state.transport, state.started, state.count = TRANSPORTS[group.scheme](group), [], 0
    return state.transport.endpoint


def connect(state, endpoints):
    state.transport.connect(endpoints)


def close(state):
    state.transport.close()


def set_timeout(state, timeout_s):
    state.transport.timeout_s = timeout_s


def values(size, dtype, *key):
    """Return values that differ between keys and positions."""
    return torch.arange(size, dtype=dtype).add_(hash(key) % 1000003)


def add_up(state, size):
    """Return the distinct values in the sum of each member's rank plus one."""
    transport = state.transport
    values = transport.allocate(size).fill_(transport.group.rank + 1)
    transport.all_reduce(values)()
    return values.unique().tolist()


def start(state, sizes, dtype=torch.float32, pairs=None):
    """Start sending tensors between all ranks, or between (sender, receiver) pairs."""
    transport, me = state.transport, state.transport.group.rank
    send, receive = {}, {}
    for peer in set(range(transport.group.size)) - {me}:
        if pairs is None or (me, peer) in pairs:
            send[peer] = [
                transport.allocate(n).to(dtype).copy_(values(n, dtype, state.count, me, peer, i))
                for i, n in enumerate(sizes)
            ]
        if pairs is None or (peer, me) in pairs:
            receive[peer] = [torch.empty(n, dtype=dtype, device=transport.device) for n in sizes]
    state.started.append((state.count, send, receive, transport.start(send, receive)))
    state.count += 1


def finish(state):
    """Wait for all started exchanges, check their values and return how many arrived."""
    total, me = 0, state.transport.group.rank
    while state.started:
        count, _, receive, wait = state.started.pop(0)
        received = wait()
        for peer, buffers in receive.items():
            for i, (like, got) in enumerate(zip(buffers, received[peer], strict=True)):
                assert torch.equal(got.cpu(), values(len(like), like.dtype, count, peer, me, i))
                total += len(got)
    return total


def exchange(state, *args):
    start(state, *args)
    return finish(state)
