"""An in-process stream for single-threaded runs.

`put` never blocks: the caller steps the producer only while `full()` is false. Arrays are copied
once in `put`, and readers share the read-only copies.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from workflow.data.arrays.ranges import Draw, select_ranges
from workflow.data.contract.off_grid import is_off_grid
from workflow.data.types import (
    Array,
    Box,
    Domain,
    Dropped,
    Frame,
    Key,
    Missed,
    Series,
    StreamState,
    Unit,
)
from workflow.errors import DataError, StreamError
from workflow.streams.backpressure import BROKE, NOBODY, Backlog, Backpressure, Destination
from workflow.streams.openpmd.boxes import check_disjoint, find_domain
from workflow.streams.openpmd.iteration import Iteration, open_layout
from workflow.streams.openpmd.labels import check_same_label
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.meshes import Lattice
from workflow.streams.openpmd.positions import with_ranges
from workflow.streams.openpmd.schema import (
    AXES,
    MESHES,
    OFF_GRID,
    grid_spacing,
    preserve_scalar_type,
    record_of,
)
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.readers.held import require_released

if TYPE_CHECKING:
    from workflow.streams.writers.spool import Spool

Frames = tuple[Frame, ...]
ROOMY = Backpressure(on_full="block")


class MemoryStream:
    """An in-process `StreamWriter` with a bounded queue per reader.

    Every reader receives every iteration that is not dropped. With `block`, each reader's queue
    holds `pressure.queue` iterations. Other policies use a shared backlog that advances when all
    readers are ready, as between processes.

    Args:
        name: Name of the stream.
        pressure: Policy for a full queue.
        readers: Number of initial readers. Iterations stay queued until all have joined.
        series: Metadata shared by all iterations; required for spill.
    """

    def __init__(
        self,
        *,
        name: str,
        pressure: Backpressure = ROOMY,
        readers: int = 1,
        series: Series | None = None,
    ) -> None:
        self.name = name
        self.series = series
        self._pressure = pressure
        self._wanted_readers = readers
        self._queues: list[deque[Frames]] = []
        self._early: deque[Frames] = deque()  # block policy: put before all readers joined
        self._backlog: Backlog[Frames | Path] = Backlog(pressure)  # all other policies
        self._spool: Spool | None = None
        self.delivered = 0  # iterations put into the readers' queues
        self._size = 0  # bytes in the newest iteration
        self._missed: list[Missed] = []
        self.ending: StreamState | None = None
        self._stats = dict.fromkeys(("iterations", "bytes", "blocked_s", "dropped"), 0.0)
        self._stats["last_iteration"] = -1.0

    def full(self) -> bool:
        """Return whether the producer must wait before the next `put`."""
        if self._pressure.on_full == "block":
            return any(len(queue) >= self._pressure.queue for queue in self._all_queues())
        return self._backlog.full(self._size)

    def _all_queues(self) -> list[deque[Frames]]:
        early = [self._early] if len(self._queues) < self._wanted_readers else []
        return [*self._queues, *early]

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish a copy of one iteration, given as one frame per box.

        Raises:
            StreamError: The stream is closed or full.
            DataError: `frames` is empty, or their boxes overlap.
        """
        if self.ending is not None:
            raise StreamError(
                f"stream '{self.name}' is closed; put() cannot be called after close()."
            )
        if not frames:
            raise DataError("an iteration needs at least one frame, got none: put one per box.")
        check_same_label(frames)
        check_disjoint([frame.box for frame in frames], frames[0].iteration)
        self._size = sum(a.nbytes for f in frames for a in f.arrays.values())
        if self.full():
            raise StreamError(
                f"stream '{self.name}': the queue of {self._pressure.queue} is full, and waiting "
                "in the only thread would deadlock. Check full() before put()."
            )
        copies = tuple(
            replace(f, stream=self.name, arrays={k: np.array(a) for k, a in f.arrays.items()})
            for f in sorted(frames, key=lambda frame: frame.box.index)
        )
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(copies[0].iteration)
        self._stats["bytes"] += self._size
        if self._pressure.on_full == "block":
            self.delivered += 1
            for queue in self._all_queues():
                queue.append(copies)
        else:
            self._queue(copies)
        if not self._queues and not self._wanted_readers:
            self._miss(copies, "lost", NOBODY)

    def _queue(self, copies: Frames) -> None:
        """Queue an iteration according to the policy and record any drop."""
        place, gone = self._backlog.admit(self._size)
        why = f"on_full {self._pressure.on_full}"
        if gone is not None:
            self._miss(self._frames(gone.item), "dropped", why)
        if place is Destination.NOWHERE:
            self._miss(copies, "dropped", why)
            return
        item: Frames | Path = copies
        if place is Destination.DISK:
            assert self._pressure.spool is not None
            assert self.series is not None, "a spool needs the series"
            from workflow.streams.writers.spool import Spool  # imports zarr, so load it lazily

            self._spool = self._spool or Spool(self._pressure.spool, self.series)
            item = self._spool.put(copies)
        self._backlog.add(item, self._size, place)
        self.deliver()

    def deliver(self) -> None:
        """Deliver the next queued iteration once every reader's queue is empty."""
        while (
            len(self._queues) >= self._wanted_readers
            and not any(self._queues)
            and (waiting := self._backlog.take()) is not None
        ):
            frames = self._frames(waiting.item)
            self.delivered += 1
            for queue in self._queues:
                queue.append(frames)
        if self.ending is not None and not self.waiting():
            self.leave_disk()

    def leave_disk(self) -> None:
        """Delete the spool."""
        if self._spool is not None:
            self._spool.close()
            self._spool = None

    def _frames(self, item: Frames | Path) -> Frames:
        if not isinstance(item, Path):
            return item
        assert self._spool is not None
        return tuple(replace(frame, stream=self.name) for frame in self._spool.take())

    def _miss(self, frames: Frames, fate: Literal["dropped", "lost"], why: str) -> None:
        self._stats["dropped"] += fate == "dropped"
        boxes = tuple(frame.box.index for frame in frames)
        self._missed.append(Missed(iteration=frames[0].iteration, boxes=boxes, fate=fate, why=why))

    def missed(self) -> list[Missed]:
        """Return the iterations dropped or lost since the last call."""
        missed = self._missed
        self._missed = []
        return missed

    def stop_waiting(self) -> None:
        """Do nothing: this stream never blocks."""

    def reader(self, name: str | None = None) -> MemoryReader:
        """Add a reader. Initial readers also receive the iterations put before they joined."""
        late = len(self._queues) >= self._wanted_readers
        queue: deque[Frames] = deque() if late else deque(self._early)
        self._queues.append(queue)
        if len(self._queues) >= self._wanted_readers:
            self._early.clear()
            self.deliver()
        return MemoryReader(self, queue, name or self.name)

    def leave(self, queue: deque[Frames]) -> None:
        """Remove a reader's queue and stop waiting for it."""
        self._queues = [q for q in self._queues if q is not queue]
        self._wanted_readers = min(self._wanted_readers, len(self._queues))
        if self._queues:
            self.deliver()

    def close(self) -> None:
        """Close the stream. Readers see ENDED after draining the queue."""
        self.ending = self.ending or StreamState.ENDED
        self.deliver()

    def abandon(self) -> None:
        """Abort the stream. Readers see PRODUCER_LOST."""
        self.ending = self.ending or StreamState.PRODUCER_LOST
        for waiting in self._backlog.clear():
            self._miss(self._frames(waiting.item), "lost", BROKE)
        self.leave_disk()

    def waiting(self) -> bool:
        """Return whether the backlog has undelivered iterations."""
        return len(self._backlog) > 0

    def stats(self) -> Mapping[str, float]:
        """Return iterations, bytes, blocked_s (always 0), dropped and last_iteration.

        Policies other than block add spilled, drained, waiting and high_water.
        """
        queue = {} if self._pressure.on_full == "block" else self._backlog.counters()
        return {**self._stats, **queue}


class MemoryArrival:
    """The `Arrival` of a `MemoryStream`, which returns the frames that were put.

    An `Iteration` over a `LayoutStep` gives the same frames, but writing and parsing their openPMD
    metadata takes two to four times as long, which small inline runs notice. Only tiles need it.
    """

    def __init__(self, frames: Sequence[Frame], reader: MemoryReader) -> None:
        self._frames = {frame.box.index: frame for frame in frames}
        self._reader = reader
        self._open = True
        first = frames[0]
        self.iteration = first.iteration
        self.time_s = first.time_s
        self.dt_s = first.dt_s
        self.member = first.member
        series = reader.series
        self._meshes = _mesh_records(series, frames)
        self._dtypes = {name: a.dtype for frame in frames for name, a in frame.arrays.items()}
        self._components: dict[str, list[str]] = {}  # by record
        for name in self._dtypes:
            self._components.setdefault(record_of(name, self._meshes), []).append(name)
        self._constants: dict[str, Array] = {}
        if series is not None:
            self._add_constants(series)
        spans = [(frame.box.offset, frame.box.extent) for frame in frames]
        axes = series.grid.axes if series and series.grid.axes else AXES
        self._domain = find_domain(spans, axes[: len(first.box.offset)], _grids(series, first))
        self.boxes = tuple(self._box(frame) for frame in frames)

    def _add_constants(self, series: Series) -> None:
        """Add the constant components of the species that this iteration contains."""
        for name, value in series.constants.items():
            species = name.split("/")[0] + "/"
            if any(record.startswith(species) for record in self._components):
                self._constants[name] = np.asarray(preserve_scalar_type(value))
                known = self._components.setdefault(record_of(name, self._meshes), [])
                if name not in known:
                    known.append(name)

    def _box(self, frame: Frame) -> Box:
        counts = _particles(frame.arrays, self._meshes)
        particles = sum(counts.values()) if counts else None
        empty = frozenset(species for species, count in counts.items() if not count)
        return replace(frame.box, domain=self._domain, particles=particles, empty_species=empty)

    def offers(self) -> tuple[str, ...]:
        """Return the names of the records in this iteration."""
        return tuple(sorted(self._components))

    def series(self) -> Series | None:
        """Return the series metadata, if the writer supplied it."""
        return self._reader.series

    def size(self) -> int:
        """Return the total size of all records in bytes."""
        return sum(a.nbytes for frame in self._frames.values() for a in frame.arrays.values())

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        """Return the named records for each box; `draw` optionally selects particles."""
        if not self._open:
            raise StreamError(
                f"{self._reader.name}: iteration {self.iteration} is released; read before "
                "release()."
            )
        if boxes and boxes[0].tile:
            return self._as_written.read(boxes, records, draw)
        return [self._read(self._frames[box.index], records, draw) for box in boxes]

    @cached_property
    def _as_written(self) -> Iteration:
        """The iteration as any other engine would deliver it, so that tiles are identical."""
        if self._reader.series is None:
            raise DataError("Tiles need the grid. Pass `series` to the MemoryStream.")
        layout = build_layout(self._reader.series, list(self._frames.values()), "variable_based")
        return open_layout(layout, self._reader.name, self._reader.notices)

    def _read(self, frame: Frame, records: Sequence[str], draw: Draw | None) -> Frame | Dropped:
        key = Key(self._reader.name, self.iteration, frame.box.index)
        arrays: dict[str, Array] = {}
        for record in records:
            names = self._components.get(record)
            if names is None and any(record in names for names in self._components.values()):
                names = [record]
            if names is None:
                return Dropped(
                    key=key,
                    by=f"stream {self._reader.name}",
                    reason=f"missing: {record}",
                )
            arrays |= {name: self._array(frame, name) for name in names}
        counts = _particles(arrays, self._meshes)
        drawn = {kind: draw(key, kind, n) for kind, n in counts.items()} if draw else {}
        series = self._reader.series
        units: dict[str, Unit] = {**(series.units if series else {}), **frame.units}
        arrays = {
            name: select_ranges(a, drawn.get(name.split("/")[0])) for name, a in arrays.items()
        }
        return replace(
            frame,
            stream=self._reader.name,
            box=with_ranges(replace(frame.box, domain=self._domain), arrays, units),
            arrays=arrays,
            particles=counts,
            units={name: units[name] for name in arrays if name in units},
        )

    def _array(self, frame: Frame, name: str) -> Array:
        if name in frame.arrays:
            return frame.arrays[name]
        species = name.split("/")[0] + "/"
        lengths = [len(a) for n, a in frame.arrays.items() if n.startswith(species)]
        count = lengths[0] if lengths else 0
        if name in self._constants:
            return np.broadcast_to(self._constants[name], (count,))
        return np.zeros(count, self._dtypes[name])  # this box has none of the species

    def release(self) -> None:
        """Release the iteration. Idempotent."""
        if self._open:
            self._open = False
            self._reader.held = None


def _mesh_records(series: Series | None, frames: Sequence[Frame]) -> frozenset[str]:
    """Return the names of the meshes. Without a series, the arrays' shapes have to tell."""
    arrays = [item for frame in frames for item in frame.arrays.items()]
    scalars = frozenset(name for name, _ in arrays if "/" not in name)
    if series is not None:
        return scalars | series.meshes
    return scalars | {name.split("/")[0] for name, array in arrays if array.ndim > 1}


def _grids(series: Series | None, frame: Frame) -> list[Domain]:
    """Return the grids that a reader of the written meshes would find."""
    if series is None:
        return []
    spacing, unit_m = grid_spacing(series)
    kinds = {name.split("/")[0] for name, a in frame.arrays.items() if a.ndim == len(spacing)}
    return [
        Lattice(
            axes=(series.grid.axes or AXES)[: len(spacing)][::-1],
            shape=tuple(series.grid.shape[::-1]),
            spacing=tuple(spacing),
            offset=tuple(
                0 * spacing + series.attributes.get(f"{MESHES}{kind}/gridGlobalOffset", 0)
            ),
            unit_m=unit_m,
            turn=(),
        ).domain()
        for kind in sorted(kinds.intersection(series.meshes) - OFF_GRID.keys())
        if not is_off_grid(frame, kind)
    ]


def _particles(arrays: Mapping[str, Array], meshes: frozenset[str]) -> dict[str, int]:
    """Return the particle count of each species."""
    lengths = {name.split("/")[0]: len(array) for name, array in arrays.items()}
    return {kind: count for kind, count in lengths.items() if kind not in meshes}


class MemoryReader:
    """The `StreamReader` of a `MemoryStream`."""

    def __init__(
        self,
        stream: MemoryStream,
        queue: deque[tuple[Frame, ...]],
        name: str,
        series: Series | None = None,
    ) -> None:
        self.name = name
        self._series = series
        self.notices = StreamWarnings(name)
        self.held: MemoryArrival | None = None
        self._stream = stream
        self._queue = queue
        self._state = StreamState.RUNNING
        self._stats = {"iterations": 0.0, "bytes_read": 0.0, "gaps": 0.0, "last_iteration": -1.0}

    @property
    def series(self) -> Series | None:
        return self._series or self._stream.series  # a generator describes itself late

    def poll(self) -> MemoryArrival | None:
        """Return the next iteration, or None."""
        require_released(self.name, self.held)
        self._stream.deliver()
        if not self._queue:
            ended = None if self._stream.waiting() else self._stream.ending
            self._state = ended or StreamState.RUNNING
            return None
        self.held = MemoryArrival(self._queue.popleft(), self)
        self._stats["position"] = float(self._stream.delivered - len(self._queue))
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(self.held.iteration)
        return self.held

    def state(self) -> StreamState:
        """Return the state as of the last poll, which is never STALLED."""
        return self._state

    def close(self) -> None:
        """Leave the stream."""
        if self.held is not None:
            self.held.release()
        self._stream.leave(self._queue)

    def stats(self) -> Mapping[str, float]:
        """Return iterations, bytes_read (always 0), gaps, last_iteration and its position."""
        return {**self._stats, "gaps": self._stream.stats()["dropped"]}
