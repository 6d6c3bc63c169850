"""Estimate the memory and disk space that a run needs for its data.

Each figure is the size of an iteration or sample times the number that a process can hold. The
interpreter, libraries, solver state and model are not included.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from workflow.driver.plan import Plan
from workflow.ingest.packing import sample_bytes
from workflow.streams.backpressure import IN_AN_ARCHIVE, queue_limit

MIB = 2**20
AT_A_READER = 2  # iterations: one being read, one in transit
IN_A_PUMP = 2  # iterations: QueueLimit 1, plus the one that is being put


@dataclass(frozen=True, kw_only=True)
class EstimateRow:
    """One line of an estimate."""

    where: str
    what: str
    count: int = 1  # processes of this kind
    size: int | None  # bytes per process; None if unknown before the start

    def __str__(self) -> str:
        each = " each" if self.count > 1 else ""
        size = "not known" if self.size is None else f"{self.size / MIB:.1f} MiB{each}"
        number = f"{self.count} x " if self.count > 1 else ""
        return f"  {number}{self.where}: {size}, {self.what}"


def estimate(plan: Plan, *, size: int | None = None) -> list[EstimateRow]:
    """Return the memory of each process that holds data, and the disk space for spilling.

    `size` is the size of an iteration in bytes; by default the producer's estimate is used.
    """
    size = iteration_bytes(plan) if size is None else size
    return [*_writer(plan, size), *_readers(plan, size), *_samples(plan)]


def iteration_bytes(plan: Plan) -> int | None:
    """Return the producer's upper bound on the size of an iteration, if it has one."""
    tell = getattr(plan.producer, "iteration_bytes", None)
    return int(tell()) if tell is not None else None


def _times(count: int, size: int | None) -> int | None:
    return None if size is None else count * size


def _writer(plan: Plan, size: int | None) -> list[EstimateRow]:
    """Estimate the writer's memory. A queue of n iterations holds up to n + 1."""
    stream = plan.config.source.stream
    if plan.producer is None and stream.engine != "sst":
        return []  # the file already exists
    if plan.producer is None:
        what = "the external writer controls the queue"
        return [EstimateRow(where="external producer", what=what, size=None)]
    if stream.engine != "sst":
        return [
            EstimateRow(
                where="producer", what="1 iteration, while it is written to the file", size=size
            )
        ]
    pressure = stream.pressure(Path())
    if not pressure.queued_by_us:
        limit = queue_limit(stream.parameters, pressure.queue)
        if limit is None:
            what = "no bound: unbounded is set, so all unread iterations stay in memory"
            return [EstimateRow(where="producer", what=what, size=None)]
        what = f"up to {limit + 1} iterations (QueueLimit + 1)"
        return [EstimateRow(where="producer", what=what, size=_times(limit + 1, size))]
    held = pressure.limit + (2 if pressure.spills else 1)
    back = ", 1 read from disk" if pressure.spills else ""
    what = f"up to {held} iterations ({pressure.limit} queued, 1 being sent{back})"
    lines = [
        EstimateRow(where="producer", what=what, size=_times(held, size)),
        EstimateRow(
            where="writer process",
            what=f"up to {IN_A_PUMP} iterations (QueueLimit 1, + 1)",
            size=_times(IN_A_PUMP, size),
        ),
    ]
    if pressure.spills:
        drained = _times(IN_AN_ARCHIVE - 1, size) or 0
        what = f"at most: spill_mb, and {IN_AN_ARCHIVE - 1} iterations that were already sent"
        lines.append(
            EstimateRow(where="spool on disk", what=what, size=pressure.spill_bytes + drained)
        )
    return lines


def _readers(plan: Plan, size: int | None) -> list[EstimateRow]:
    wanted, partners = plan.config.transforms, plan.config.source.partners
    copies = 1 + max((p.window for p in partners.values()), default=-1)
    what = f"at most {AT_A_READER + copies} iterations, if it is assigned every box"
    if copies:
        what += f" ({copies} buffered for the stream join: window + 1)"
    held = _times(AT_A_READER + copies, size)
    lines = [EstimateRow(where="transform", count=wanted.count, what=what, size=held)]
    if plan.config.source.record:
        what = f"at most {AT_A_READER} iterations; its archive has all of them, compressed"
        lines.append(EstimateRow(where="recorder", what=what, size=_times(AT_A_READER, size)))
    for name, partner in partners.items():
        what = f"at most {AT_A_READER + partner.window} of its iterations (window + {AT_A_READER})"
        lines.append(EstimateRow(where=f"secondary stream {name}", what=what, size=None))
    return lines


def _samples(plan: Plan) -> list[EstimateRow]:
    """Estimate the memory for samples, at 4 bytes per value."""
    config, sample = plan.config, sample_bytes(plan.chain)
    if sample is None:
        what = f"{config.replay.now + config.replay.reservoir} samples, whose shape the data sets"
        return [EstimateRow(where="replay shard", count=config.parts, what=what, size=None)]
    kept, limit = config.replay.now + config.replay.reservoir, config.replay.memory_mb
    near = kept * sample if limit is None else min(kept * sample, int(limit * MIB))
    what = f"{kept} samples (recent {config.replay.now} + reservoir {config.replay.reservoir})"
    if near < kept * sample:
        what += f"; {(kept * sample - near) / MIB:.1f} MiB more on disk (memory_mb)"
    keep, ahead = config.held_out.keep, config.transforms.ahead
    ready = _times(ahead * sample, plan.boxes)
    return [
        EstimateRow(
            where="replay shard",
            count=config.parts,
            what=what,
            size=near,
        ),
        EstimateRow(
            where="checkpoint of a shard",
            count=config.parts,
            what="all of its samples, copied briefly while saving",
            size=kept * sample,
        ),
        EstimateRow(where="driver", what=f"{keep} validation samples", size=keep * sample),
        EstimateRow(
            where="samples in flight",
            what=f"of {ahead} iterations (transforms.prefetch)",
            size=ready,
        ),
    ]
