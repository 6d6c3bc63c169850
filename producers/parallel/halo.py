"""Transfer of slab boundaries (halos) and outputs between the hosts of one run.

A rank reads its neighbours' J guards and mover buffers before `pic.exchange_boundaries`, and their
outermost E rows before `pic.finish`. A remote neighbour is represented by a local slab of which
only these regions are ever touched. A `SlabBoundary` fills them at each MEET, with one message in
each direction. The solver is thus unaware of other hosts and sums in the same order, so results are
bitwise identical.
"""

from __future__ import annotations

import itertools
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from producers.parallel.ranks import CutOff, Program, Signal
from producers.solver import pic
from producers.solver.layout import DOWN, GUARD, UP
from workflow.data.types import Array
from workflow.errors import DataError, StreamError
from workflow.system.tcp import Connection, Idle, MessageKind, exchange

if TYPE_CHECKING:
    from producers.parallel.slots import OutputSlot


@dataclass(frozen=True, kw_only=True)
class SlabBoundary:
    """The border between a slab here and its neighbour on another host."""

    wire: Connection
    own: pic.Slab
    other: pic.Slab  # local copy of the remote slab
    way: int  # direction of the neighbour: DOWN or UP

    def pack(self, kind: MessageKind) -> bytes:
        """Serialise the MOVERS or FIELD halo that the neighbour needs from the local slab."""
        parts = [np.array([p.gone[self.way] for p in self.own.particles], np.int64)]
        parts = [*parts, *_movers(self.own, self.way)] if kind is MessageKind.MOVERS else []
        return b"".join(array.tobytes() for array in (*parts, _rows(self.own, self.way, kind)))

    def unpack(self, kind: MessageKind, payload: bytearray) -> None:
        """Copy a received halo into the local copy of the remote slab."""
        back = UP if self.way == DOWN else DOWN
        at = 0
        if kind is MessageKind.MOVERS:
            counts = np.zeros(len(self.other.particles), np.int64)
            at = _unpack_into(counts, payload, at)
            for mine, n in zip(self.other.particles, counts, strict=True):
                if not 0 <= n <= mine.targets.shape[1]:
                    raise DataError(
                        f"{self.wire.peer}: expected at most {mine.targets.shape[1]} migrating "
                        f"particles, got {n}."
                    )
                mine.gone[back] = n
            for array in _movers(self.other, back):
                at = _unpack_into(array, payload, at)
            self._check_targets(back)
        at = _unpack_into(_rows(self.other, back, kind), payload, at)
        if at != len(payload):
            raise DataError(
                f"{self.wire.peer}: halo message has {len(payload)} bytes, expected {at} bytes."
            )

    def _check_targets(self, back: int) -> None:
        """Validate the movers' target cells, because compiled code has no bounds checks."""
        for theirs, mine in zip(self.other.particles, self.own.particles, strict=True):
            targets = theirs.targets[back, : theirs.gone[back]]
            if targets.size and not (targets.min() >= 0 and targets.max() < mine.count.size):
                raise DataError(
                    f"{self.wire.peer}: migrating particles must target cells 0 to "
                    f"{mine.count.size - 1}, got {targets.min()} to {targets.max()}."
                )

    def limit(self) -> int:
        """Return the maximum message size in bytes."""
        slab = self.other
        particles = sum(
            p.targets[0].nbytes + p.numbers[0].nbytes + p.gone.itemsize for p in slab.particles
        )
        return int(particles + slab.current.nbytes)


def _movers(slab: pic.Slab, way: int) -> Iterator[Array]:
    """Yield the filled part of each species' mover buffers."""
    for mine in slab.particles:
        n = int(mine.gone[way])
        yield mine.targets[way, :n]
        yield mine.numbers[way, :n]


def _rows(slab: pic.Slab, way: int, kind: MessageKind) -> Array:
    """Return a non-contiguous view of the J guard or the E rows next to the neighbour."""
    if kind is MessageKind.MOVERS:
        return slab.current[..., -GUARD:, :] if way == UP else slab.current[..., :GUARD, :]
    rows = slice(-2 * GUARD, -GUARD) if way == UP else slice(GUARD, 2 * GUARD)
    return slab.fields[:3, ..., rows, :]


def _unpack_into(array: Array, payload: bytearray, at: int) -> int:
    """Fill an array from offset `at` of the payload and return the next offset."""
    end = at + array.nbytes
    if end > len(payload):
        raise DataError(
            f"Truncated halo message: expected at least {end} bytes, got {len(payload)}."
        )
    array[...] = np.frombuffer(payload, array.dtype, array.size, at).reshape(array.shape)
    return end


def slab_boundaries(
    slabs: Sequence[pic.Slab], own: range, *, below: Connection, above: Connection
) -> Mapping[int, tuple[SlabBoundary, ...]]:
    """Return the two outer boundaries of a host's slabs `own`, keyed by slab index."""
    lowest, highest = slabs[own.start], slabs[own.stop - 1]
    under, over = slabs[own.start - 1], slabs[own.stop % len(slabs)]
    down = SlabBoundary(wire=below, own=lowest, other=under, way=DOWN)
    up = SlabBoundary(wire=above, own=highest, other=over, way=UP)
    return {own.start: (down, up)} if len(own) == 1 else {own.start: (down,), own.stop - 1: (up,)}


def with_halo_exchange(
    program: Program,
    own: range,
    threads: int,
    at: Mapping[int, tuple[SlabBoundary, ...]],
    sockets: Sequence[Connection | socket.socket],
) -> Program:
    """Add halo exchange to a program and restrict it to the ranks `own`, renumbered from 0.

    `sockets` lists all of the host's sockets. Each rank closes those that it does not use, so that
    a connection closes when its owner exits.
    """
    parent = os.getpid()

    def with_parent() -> None:
        if os.getppid() != parent:  # as in producers.parallel.ranks
            os._exit(1)

    def life(local: int) -> Iterator[Signal]:
        rank = own.start + local
        slabs = range(rank * threads, (rank + 1) * threads)
        mine = [edge for slab, borders in at.items() if slab in slabs for edge in borders]
        for foreign in set(sockets) - {edge.wire for edge in mine}:
            foreign.close()
        kinds = itertools.cycle((MessageKind.MOVERS, MessageKind.FIELD))  # the two MEETs of a step
        for asked in program(rank):
            if asked is Signal.MEET and mine:
                _exchange_halos(rank, mine, next(kinds), with_parent)
            yield asked

    return life


def _exchange_halos(rank: int, mine: Sequence[SlabBoundary], kind: MessageKind, idle: Idle) -> None:
    """Exchange a rank's halos with the neighbouring hosts."""
    try:
        payloads = exchange(
            [edge.wire for edge in mine],
            kind,
            [edge.pack(kind) for edge in mine],
            limits=[edge.limit() for edge in mine],
            idle=idle,
        )
    except StreamError as e:
        raise CutOff(f"rank {rank} is disconnected from its neighbour: {e}") from e
    for edge, payload in zip(mine, payloads, strict=True):
        edge.unpack(kind, payload)


# ---------------------------------------------------------------- outputs


def send_output(wire: Connection, slot: OutputSlot, idle: Idle) -> None:
    """Send one rank's output."""
    wire.send(MessageKind.OUTPUT, slot.counts, *_filled(slot), idle=idle)


def receive_output(wire: Connection, slot: OutputSlot, idle: Idle) -> None:
    """Receive one rank's output into its slot here."""
    _, length = wire.head(MessageKind.OUTPUT, idle=idle)
    if length < slot.counts.nbytes:
        raise DataError(f"{wire.peer}: truncated output message of {length} bytes.")
    wire.fill(slot.counts, idle)
    for n, table in zip(slot.counts, slot.cells, strict=True):
        if not 0 <= n <= table.shape[1]:
            raise DataError(
                f"{wire.peer}: expected at most {table.shape[1]} particles in an output, got {n}."
            )
    parts = list(_filled(slot))
    wanted = slot.counts.nbytes + sum(part.nbytes for part in parts)
    if length != wanted:
        raise DataError(f"{wire.peer}: output message has {length} bytes, expected {wanted} bytes.")
    for part in parts:
        wire.fill(part, idle)


def _filled(slot: OutputSlot) -> Iterator[Array]:
    """Yield the filled regions of a slot as contiguous arrays."""
    for tables in (slot.cells, slot.floats):
        for n, table in zip(slot.counts, tables, strict=True):
            for row in table:
                yield row[:n]
    yield slot.fields
    yield slot.amplitude
