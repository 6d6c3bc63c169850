"""Multi-host runs: the producer's host and the hosts that join it (`producers.join`).

    host 0    ranks 0, 1    shared memory; the consumer of all outputs
      │ ▲  links: slab halos, in both directions, from rank to rank, at every MEET
      ▼ │
    host 1    ranks 2, 3    shared memory; sends its outputs to host 0

Each host runs its ranks with `producers.parallel.ranks`. The hosts form a ring of links, over which
boundary ranks communicate directly. Every joined host also has two connections to the producer: one
for outputs and a control connection (`line`), which is idle during normal operation. Any message or
disconnect on it ends the run: the links are shut down, which stops the ranks on all hosts.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import threading
import time
import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

from producers.parallel import halo
from producers.parallel.ranks import CutOff, ProcessRanks, Program
from producers.parallel.rendezvous import (
    HostGroup,
    disconnection,
    group_full_message,
    host_ranks,
)
from producers.settings import SimulationSettings
from workflow.errors import BillowError, DataError, NodeLost, StreamError
from workflow.system import tcp
from workflow.system.tcp import Connection, MessageKind

if TYPE_CHECKING:
    from producers.parallel.slots import OutputSlot, Slabs

REASON_S = 0.5  # time allowed for identifying the host that failed first
GOODBYE_S = 1.0


class ConnectionMonitor:
    """A thread that shuts down the links on any activity on a control connection.

    A host exits when its links close, so a failure reaches every host wherever it is blocked.
    """

    def __init__(
        self,
        lines: Sequence[Connection],
        links: Sequence[Connection],
        listener: socket.socket | None = None,
    ) -> None:
        self.alarm = threading.Event()
        self._lines, self._links, self._listener = lines, links, listener
        self._wake, self._woken = os.pipe()
        self._thread = threading.Thread(target=self._look, name="lines", daemon=True)
        self._thread.start()

    def _look(self) -> None:
        poll = select.poll()
        for watched in (self._wake, self._listener, *self._lines):
            if watched is not None:
                poll.register(watched, select.POLLIN)
        while True:
            ready = [fd for fd, _ in poll.poll()]
            if self._wake in ready:
                return
            if self._listener is not None and self._listener.fileno() in ready:
                self._refuse(self._listener)
                continue
            self.alarm.set()
            for wire_ in self._links:
                wire_.cut()
            return

    def _refuse(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError, BillowError):
            sock, place = listener.accept()
            tcp.refuse(Connection(sock, str(place[0])), group_full_message(len(self._lines) + 1))

    def stop(self) -> None:
        """Stop the monitor thread."""
        os.write(self._woken, b"w")
        self._thread.join()
        os.close(self._wake)
        os.close(self._woken)


class MultiHostRanks:
    """The ranks of a multi-host run, as seen by the consumer on host 0."""

    def __init__(
        self,
        program: Program,
        setup: SimulationSettings,
        group: HostGroup,
        slabs: Slabs,
        slots: Sequence[Sequence[OutputSlot]],
    ) -> None:
        self._name, self._group, self._slots = type(setup).__name__, group, slots
        self._shares = [
            host_ranks(host, setup.hosts, setup.ranks) for host in range(1, setup.hosts)
        ]  # ranks of each joined host
        self._lost = ""
        own, threads = host_ranks(0, setup.hosts, setup.ranks), setup.threads
        edges = halo.slab_boundaries(
            slabs, range(own.stop * threads), below=group.below, above=group.above
        )
        program = halo.with_halo_exchange(
            program, own, threads, edges, (*group.wires, group.listener)
        )
        try:
            self._local = ProcessRanks(program, len(own), name=self._name)
        except BaseException:
            _end(os.getpid(), None, None, group, [])
            raise
        lines = [host.line for host in group.joined]
        self._watch = ConnectionMonitor(lines, (group.below, group.above), group.listener)
        self._farewell = [(MessageKind.BYE, "")]  # only the last entry is sent
        self._end = weakref.finalize(
            self, _end, os.getpid(), self._local, self._watch, group, self._farewell
        )
        self.pids = self._local.pids

    def next_slot(self) -> int | None:
        """See Ranks; raises NodeLost when a rank died, here or on another host."""
        if self._lost:
            raise NodeLost(self._lost)
        if not self._end.alive:
            return None
        try:
            self._heed()
            slot = self._local.next_slot()
            if slot is None:
                self.close()
                return None
            for wire_, ranks in zip(self._group.outputs, self._shares, strict=True):
                for rank in ranks:
                    halo.receive_output(wire_, self._slots[rank][slot], self._look)
        except (NodeLost, StreamError, DataError) as e:
            self._lose(e)
        return slot

    def rest(self, seconds: float) -> None:
        """See Ranks; raises NodeLost when a rank died, here or on another host."""
        until = time.monotonic() + seconds
        try:
            while (left := until - time.monotonic()) > 0:
                self._heed()
                self._local.rest(min(left, tcp.CHECK_S))
        except NodeLost as e:
            self._lose(e)

    def close(self) -> None:
        """See Ranks; notifies the other hosts."""
        self._end()

    def _heed(self) -> None:
        if self._watch.alarm.is_set():
            raise CutOff("is disconnected from the other hosts")

    def _look(self) -> None:
        """Raise NodeLost if a host or a local rank has failed."""
        self._heed()
        self._local.rest(1e-3)

    def _lose(self, error: BillowError) -> NoReturn:
        """Identify the first failure, stop all ranks and raise NodeLost."""
        if isinstance(error, NodeLost) and not isinstance(error, CutOff):
            self._lost = str(error)
        else:
            why = self._who(str(error)).partition(" The other ranks ")[0].rstrip(".")
            self._lost = (
                f"{self._name}: {why}. The other hosts were stopped. Restart the producer and run "
                "`billow join` on them again."
            )
        self._farewell.append((MessageKind.FAILED, self._lost))
        self.close()
        raise NodeLost(self._lost)

    def _who(self, error: str) -> str:
        """Describe the failed host, preferring one that did not merely lose its neighbour."""
        listening = {host.line: host.name for host in self._group.joined}
        end = time.monotonic() + REASON_S
        found = error
        while listening and time.monotonic() < end:
            for line in [candidate for candidate in listening if candidate.readable(0.01)]:
                name = listening.pop(line)
                error_of_host = disconnection(line, name)
                found = str(error_of_host)
                if not isinstance(error_of_host, CutOff):
                    return found
        return found


def _end(
    owner: int,
    local: ProcessRanks | None,
    watch: ConnectionMonitor | None,
    group: HostGroup,
    farewell: list[tuple[MessageKind, str]],
) -> None:
    """Notify the hosts, stop local ranks and close all sockets. Does nothing in a fork."""
    if os.getpid() != owner:
        return
    if watch is not None:
        watch.stop()
    for host in group.joined:
        with contextlib.suppress(StreamError):
            for kind, why in farewell[-1:]:
                host.line.send(
                    kind,
                    why.encode(),
                    idle=tcp.timeout_after(GOODBYE_S, "timed out sending the final message"),
                )
    if local is not None:
        local.close()
    group.listener.close()
    for wire_ in group.wires:
        wire_.close()
