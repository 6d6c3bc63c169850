"""Execution of a simulation's ranks, in one thread or in one process each.

A rank's `Program` is a generator that yields a `Signal` at each synchronisation point. Both hosting
modes drive the same generators and give bitwise identical results.

    MEET    wait until both neighbours reach the same MEET
    CLAIM   wait until the consumer releases the next output slot
    SHOW    publish the filled slot

Rank processes are forked and use anonymous shared memory, which leaves nothing in /dev/shm. MEET
exchanges one byte with each neighbour through pipes, so a waiting rank frees its core. Outputs are
double-buffered, and `Outputs` presents them to the consumer as an iterator of frames.

When a rank dies its pipes close, which stops its neighbours and in turn all ranks. The consumer
learns which rank failed first on its next request. An orphaned rank exits within PARENT_CHECK_S.
"""

from __future__ import annotations

import abc
import enum
import logging
import math
import mmap
import multiprocessing
import os
import select
import signal
import time
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from multiprocessing import connection
from multiprocessing.process import BaseProcess
from typing import Protocol

import numpy as np

from workflow.data.types import Array, Frame, Hosting
from workflow.errors import BillowError, NodeLost

log = logging.getLogger(__name__)

SLOTS = 2  # output buffers of each rank
PARENT_CHECK_S = 0.2
CUT_OFF_STATUS = 4  # exit code of a rank that has lost its neighbour on another host
PEER_LOST_STATUS = 3  # exit code of a rank that stopped because its neighbour did
REASON_S = 1.0  # how long to look for the rank that ended first
_NO_RESERVE = 0x4000  # MAP_NORESERVE: commit when touched


class CutOff(NodeLost):
    """A connection has ended because another host has failed."""


class Signal(enum.Enum):
    """A synchronisation point of a rank."""

    MEET = "meet"
    CLAIM = "claim"
    SHOW = "show"


Program = Callable[[int], Iterator[Signal]]


class Ranks(Protocol):
    """The ranks of one simulation as its consumer sees them."""

    pids: tuple[int, ...]  # rank process ids; empty for inline ranks

    def next_slot(self) -> int | None:
        """Release the previous slot and wait for the next; return its index, or None when done."""
        ...

    def rest(self, seconds: float) -> None:
        """Sleep for `seconds`, raising NodeLost if a rank dies meanwhile."""
        ...

    def close(self) -> None:
        """Stop the ranks. The slots must not be read afterwards."""
        ...


def start(program: Program, ranks: int, *, hosting: Hosting, name: str) -> Ranks:
    """Start `ranks` ranks of a simulation called `name`."""
    if hosting is Hosting.INLINE:
        return InlineRanks(program, ranks)
    return ProcessRanks(program, ranks, name=name)


def shared_zeros(shape: tuple[int, ...], dtype: np.dtype[np.generic]) -> Array:
    """Allocate zeros shared with forked processes; freed when the last view is dropped."""
    count = int(np.prod(shape))
    flags = mmap.MAP_SHARED | mmap.MAP_ANONYMOUS | _NO_RESERVE
    memory = mmap.mmap(-1, max(1, count * dtype.itemsize), flags=flags)
    return np.frombuffer(memory, dtype=dtype, count=count).reshape(shape)


class InlineRanks:
    """Runs all ranks in the calling thread, advancing each in turn to its next signal."""

    def __init__(self, program: Program, ranks: int) -> None:
        self.pids: tuple[int, ...] = ()
        self._lives = [program(rank) for rank in range(ranks)]
        self._shown = 0

    def next_slot(self) -> int | None:
        """See Ranks."""
        while True:
            signals = [next(life, None) for life in self._lives]
            assert len(set(signals)) == 1, f"ranks are out of sync: {signals}"
            if signals[0] is None:
                return None
            if signals[0] is Signal.SHOW:
                self._shown += 1
                return (self._shown - 1) % SLOTS

    def rest(self, seconds: float) -> None:
        """See Ranks."""
        time.sleep(max(0.0, seconds))

    def close(self) -> None:
        """See Ranks."""
        for life in self._lives:
            life.close()  # type: ignore[attr-defined]


class ProcessRanks:
    """Runs each rank in a forked process. The parent does no computation."""

    def __init__(self, program: Program, ranks: int, *, name: str) -> None:
        self._name = name
        self._shown = 0
        self._lost = ""  # error message, once a rank has failed
        self._ended: set[int] = set()
        up = [os.pipe() for _ in range(ranks)]  # from rank to the one above
        down = [os.pipe() for _ in range(ranks)]
        grants = [os.pipe() for _ in range(ranks)]  # from the parent: a slot is free
        reports = [multiprocessing.Pipe(duplex=False) for _ in range(ranks)]
        between = {end for pipe in up + down for end in pipe}
        context = multiprocessing.get_context("fork")
        self._processes: list[BaseProcess] = []
        for rank in range(ranks):
            below, above = (rank - 1) % ranks, (rank + 1) % ranks
            port = _Port(
                parent=os.getpid(),
                to=(down[rank][1], up[rank][1]),
                incoming=(up[below][0], down[above][0]),
                grants=grants[rank][0],
                report=reports[rank][1],
                others=between,
            )
            process = context.Process(
                target=port.live, args=(program, rank), name=f"{name} rank {rank}", daemon=True
            )
            with warnings.catch_warnings():
                # Newer Pythons warn about forking with threads. A rank takes no lock that a thread
                # of ours could hold: it runs compiled loops and reads and writes pipes.
                warnings.simplefilter("ignore", DeprecationWarning)
                process.start()
            self._processes.append(process)
        for end in between:
            os.close(end)
        for read, _ in grants:
            os.close(read)
        for _, report in reports:
            report.close()
        self._grants = [write for _, write in grants]
        self._reports = [report for report, _ in reports]
        self.pids = tuple(p.pid or 0 for p in self._processes)
        self._end = weakref.finalize(
            self, _end, os.getpid(), self._processes, self._grants, self._reports
        )
        log.info("%s: ranks run in processes %s", name, ", ".join(map(str, self.pids)))

    def next_slot(self) -> int | None:
        """See Ranks; raises NodeLost when a rank died."""
        if self._lost:
            raise NodeLost(self._lost)
        if not self._end.alive:
            return None
        if self._shown:
            self._grant()
        waiting = set(range(len(self._processes))) - self._ended
        while waiting:
            self._watch({r: self._reports[r] for r in waiting}, timeout=None)
            for rank in [r for r in waiting if self._reports[r].poll()]:
                self._receive_report(rank)
                waiting.discard(rank)
        if self._ended:
            self.close()
            return None
        self._shown += 1
        return (self._shown - 1) % SLOTS

    def _receive_report(self, rank: int) -> None:
        try:
            message = self._reports[rank].recv_bytes()
        except EOFError:
            message = b""
        if message == b"end":
            self._ended.add(rank)
        elif message != b"show":
            self._lose(rank, message.decode(errors="replace"))

    def _grant(self) -> None:
        for grant in self._grants:
            try:
                os.write(grant, b"g")
            except BrokenPipeError:
                log.debug("%s: a rank exited before it was granted a slot", self._name)

    def rest(self, seconds: float) -> None:
        """See Ranks; raises NodeLost when a rank died."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            self._watch({}, timeout=left)

    def _watch(
        self, reports: dict[int, connection.Connection[bytes, bytes]], timeout: float | None
    ) -> None:
        """Wait for a report or the timeout; raise NodeLost if a rank dies."""
        living = {p.sentinel: r for r, p in enumerate(self._processes) if p.exitcode is None}
        for rank, process in enumerate(self._processes):
            if process.exitcode not in (None, 0):
                self._lose(rank)
        if not living and not reports:
            time.sleep(timeout or 0.0)
            return
        happened = connection.wait([*reports.values(), *living], timeout)
        for sentinel in [s for s in living if s in happened]:
            rank = living[sentinel]
            self._processes[rank].join()
            if self._processes[rank].exitcode != 0:
                self._lose(rank)

    def _lose(self, rank: int, why: str = "") -> None:
        """Stop all ranks and raise NodeLost."""
        rank = rank if why else self._first_lost(rank)
        self._processes[rank].join(REASON_S if why else 0)  # it exits after its report
        code = self._processes[rank].exitcode
        why = why or self._last_words(rank)
        if why:
            what = f"failed: {why}"
        elif code is not None and code < 0:
            what = f"was killed by {signal.Signals(-code).name}"
        else:
            what = f"exited with code {code}"
        self._lost = (
            f"{self._name}: rank {rank} (process {self.pids[rank]}) {what}. The other ranks were "
            "stopped. Restart the producer."
        )
        self.close()
        raise CutOff(self._lost) if code == CUT_OFF_STATUS else NodeLost(self._lost)

    def _first_lost(self, rank: int) -> int:
        """Return the rank whose failure stopped `rank`, or `rank` itself."""
        self._processes[rank].join(REASON_S)
        end = time.monotonic() + REASON_S
        while self._processes[rank].exitcode == PEER_LOST_STATUS and time.monotonic() < end:
            for other, process in enumerate(self._processes):
                if process.exitcode not in (None, 0, PEER_LOST_STATUS):
                    return other
            time.sleep(1e-3)
        return rank

    def _last_words(self, rank: int) -> str:
        """Return the error that a rank reported before exiting, skipping unread outputs."""
        report = self._reports[rank]
        while report.poll():
            try:
                message = report.recv_bytes()
            except EOFError:
                break
            if message not in (b"show", b"end"):
                return message.decode(errors="replace")
        return ""

    def close(self) -> None:
        """See Ranks."""
        self._end()


def _end(
    owner: int,
    processes: list[BaseProcess],
    grants: list[int],
    reports: list[connection.Connection[bytes, bytes]],
) -> None:
    """Kill and reap the ranks and close the pipes. Does nothing in a fork."""
    if os.getpid() != owner:
        return
    for process in processes:
        process.kill()
    for process in processes:
        process.join()
        process.close()
    for grant in grants:
        os.close(grant)
    for report in reports:
        report.close()


class _Port:
    """The pipe ends used inside a rank's process."""

    def __init__(
        self,
        *,
        parent: int,
        to: tuple[int, int],
        incoming: tuple[int, int],
        grants: int,
        report: connection.Connection[bytes, bytes],
        others: Collection[int],
    ) -> None:
        self._parent, self._to, self._grants, self._report = parent, to, grants, report
        self._incoming = incoming
        self._others = set(others) - {*to, *incoming}
        self._claims = 0

    def live(self, program: Program, rank: int) -> None:
        """Run the main loop of a rank's process."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        for end in self._others:  # so that a pipe closes when its owner exits
            os.close(end)
        try:
            for request in program(rank):
                self._handle(request)
            self._report.send_bytes(b"end")
            while os.getppid() == self._parent:  # the parent stops all ranks together,
                time.sleep(PARENT_CHECK_S)  # because neighbours may still be running
        except _Orphaned:
            os._exit(1)
        except _PeerLost:
            os._exit(PEER_LOST_STATUS)
        except Exception as e:  # report every error to the parent
            kind = "" if isinstance(e, BillowError) else f"{type(e).__name__}: "
            self._report.send_bytes(f"{kind}{e}"[:2000].encode() or b"?")
            os._exit(CUT_OFF_STATUS if isinstance(e, CutOff) else 1)

    def _handle(self, request: Signal) -> None:
        if request is Signal.MEET:
            for pipe in self._to:
                try:
                    os.write(pipe, b"t")
                except BrokenPipeError:
                    raise _PeerLost from None
            for pipe in self._incoming:
                self._read(pipe)
        elif request is Signal.CLAIM:
            self._claims += 1
            if self._claims > SLOTS:
                self._read(self._grants)
        else:
            self._report.send_bytes(b"show")

    def _read(self, pipe: int) -> None:
        """Read one byte; raise if the parent or a neighbour exits first."""
        poll = select.poll()
        for incoming in self._incoming:
            poll.register(incoming, 0)  # report hang-ups only
        poll.register(pipe, select.POLLIN)
        while True:
            events = dict(poll.poll(1000 * PARENT_CHECK_S))
            if os.getppid() != self._parent:
                raise _Orphaned
            if events.get(pipe, 0) & select.POLLIN:
                os.read(pipe, 1)
                return
            if events:
                raise _PeerLost


class _Orphaned(Exception):
    """The parent process has exited."""


class _PeerLost(Exception):
    """A neighbouring rank has exited."""


class Outputs(abc.ABC, Iterator[tuple[Frame, ...]]):
    """Iterator over a run's outputs, each a tuple with one frame per rank.

    Ranks start on the first request. Subclasses implement `_start` and `_frame`.

    Args:
        count: Number of ranks.
        outputs: Iteration numbers to write.
        pace_s: Minimum wall time between outputs [s].
    """

    def __init__(self, *, count: int, outputs: Iterable[int], pace_s: float) -> None:
        self._count, self._outputs, self._pace_s = count, iter(outputs), pace_s
        self._ranks: Ranks | None = None
        self._last_s = -math.inf

    @property
    def pids(self) -> tuple[int, ...]:
        """Process ids of the ranks; empty until they start."""
        return self._ranks.pids if self._ranks is not None else ()

    def __next__(self) -> tuple[Frame, ...]:
        if self._ranks is None:
            self._ranks = self._start()
        slot = self._ranks.next_slot()
        if slot is None:
            raise StopIteration
        self._ranks.rest(self._last_s + self._pace_s - time.monotonic())
        self._last_s = time.monotonic()
        iteration = next(self._outputs)
        return tuple(self._frame(rank, iteration, slot) for rank in range(self._count))

    def close(self) -> None:
        """Stop the run. Frames must not be read afterwards."""
        if self._ranks is not None:
            self._ranks.close()

    @abc.abstractmethod
    def _start(self) -> Ranks:
        """Allocate, compile, and start the ranks."""

    @abc.abstractmethod
    def _frame(self, rank: int, iteration: int, slot: int) -> Frame:
        """Return a rank's frame. Its arrays are valid until the next output is requested."""
