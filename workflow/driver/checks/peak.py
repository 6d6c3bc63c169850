"""Estimate a run's memory for `billow check`, and refuse a run that cannot fit.

`estimate` bounds the data in each process from the config alone: the size of an iteration or sample
times the number that the process can hold. `estimate_peak` adds up a whole run on one machine from
the sizes of a dry run, including the processes themselves and the model. Neither includes the
solver's state or the network's activations.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, runtime_checkable

from transforms.fields import Assemble
from workflow.data.arrays import stored
from workflow.driver.checks.dry_run import Sizes
from workflow.driver.factory import stores_frames
from workflow.driver.planning.plan import Plan
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.actors.packing import repeated_arrays, sample_bytes
from workflow.ingest.box_choice import BoxChoice
from workflow.ingest.scheduling.ordered import FEWEST_FRAMES, may_divide
from workflow.runtime import memory
from workflow.runtime.memory import MIB
from workflow.streams.backpressure import IN_AN_ARCHIVE, queue_limit
from workflow.training.validation import whole_outputs

GIB = 2**30
FEWER_BOXES = "read less of each output, with source.tiles and transforms.boxes_per_actor"
WITHOUT_ASSEMBLE = f"replace Assemble by a Patch in replay.augment, and then {FEWER_BOXES}"
READER_ITERATIONS = 2  # one being read, one in transit
WRITER_ITERATIONS = 2  # in a writer process: QueueLimit 1, plus the one that is being written

# Proportional set sizes without data, with CPU builds of PyTorch. They are fitted to `billow bench
# feed` with actors that are ordinary processes, as on a cluster; forked ones take less.
DRIVER_MB = 300
RAY_MB = 300
LEARNER_MB = 280
ACTOR_MB = 70
KERNEL_MB = 100  # for Numba, in a learner that gathers its batches

# Copies in a learner.
BATCHES = 3  # the current one, the next, and temporaries
STATES = 3  # the current one, one for rollback and one for a checkpoint
MOMENTA = 4  # before and after a step, and the same for a block in the object store
GRADIENTS = 3  # its own, and the buffers of the all-reduce


@runtime_checkable
class _SizedProducer(Protocol):
    def iteration_bytes(self) -> int: ...


def iteration_bytes(plan: Plan) -> int | None:
    """Return the producer's upper bound on the size of an iteration, if it has one."""
    producer: object = plan.producer
    if isinstance(producer, _SizedProducer):
        return int(producer.iteration_bytes())
    return None


# ---------------------------------------------------------------- the data in each process


@dataclass(frozen=True, kw_only=True)
class EstimateRow:
    """The data that one kind of process holds.

    Attributes:
        where: The kind of process.
        what: A description of the data.
        count: The number of such processes.
        size: Bytes per process; None if that is unknown before the start.
    """

    where: str
    what: str
    count: int = 1
    size: int | None

    def __str__(self) -> str:
        each = " each" if self.count > 1 else ""
        size = "not known" if self.size is None else f"{self.size / MIB:.1f} MiB{each}"
        number = f"{self.count} x " if self.count > 1 else ""
        return f"  {number}{self.where}: {size}, {self.what}"


def estimate(
    plan: Plan, *, size: int | None = None, sample: int | None = None, patch: int = 0
) -> list[EstimateRow]:
    """Return the memory of each process that holds data, and the disk space for spilling.

    Args:
        plan: The run.
        size: The bytes of an iteration; by default the producer's estimate.
        sample: The measured bytes of a sample, for a chain that does not declare its shapes.
        patch: Those of one that `replay.augment` has cut.
    """
    if size is None:
        size = iteration_bytes(plan)
    return [
        *_writer_rows(plan, size),
        *_reader_rows(plan, size),
        *_sample_rows(plan, sample, patch),
    ]


def _times(count: int, size: int | None) -> int | None:
    return None if size is None else count * size


def _writer_rows(plan: Plan, size: int | None) -> list[EstimateRow]:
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
                where="producer", what="1 output, while it is written to the file", size=size
            )
        ]
    pressure = stream.pressure(Path())
    if not pressure.queued_by_us:
        limit = queue_limit(stream.parameters, pressure.queue)
        if limit is None:
            what = "no bound: unbounded is set, so all unread outputs stay in memory"
            return [EstimateRow(where="producer", what=what, size=None)]
        what = f"up to {limit + 1} outputs (QueueLimit + 1)"
        return [EstimateRow(where="producer", what=what, size=_times(limit + 1, size))]
    held = pressure.limit + (2 if pressure.spills else 1)
    from_disk = ", 1 read from disk" if pressure.spills else ""
    what = f"up to {held} outputs ({pressure.limit} queued, 1 being sent{from_disk})"
    rows = [
        EstimateRow(where="producer", what=what, size=_times(held, size)),
        EstimateRow(
            where="writer process",
            what=f"up to {WRITER_ITERATIONS} outputs (QueueLimit 1, + 1)",
            size=_times(WRITER_ITERATIONS, size),
        ),
    ]
    if pressure.spills:
        drained = _times(IN_AN_ARCHIVE - 1, size) or 0
        what = f"at most: spill_mb, and {IN_AN_ARCHIVE - 1} outputs that were already sent"
        rows.append(
            EstimateRow(where="spool on disk", what=what, size=pressure.spill_bytes + drained)
        )
    return rows


def _reader_rows(plan: Plan, size: int | None) -> list[EstimateRow]:
    config = plan.config
    secondary = config.source.secondary_streams
    buffered = max((stream.window + 1 for stream in secondary.values()), default=0)
    held = READER_ITERATIONS + buffered
    what = f"at most {held} outputs, if it is assigned every box"
    own = size
    if size and plan.boxes and (boxes := _most_boxes(plan)) < plan.boxes:
        what = f"at most {boxes} of the {plan.boxes} boxes of {held} outputs"
        own = size * boxes // plan.boxes
    if buffered:
        what += f" ({buffered} buffered for the stream join: window + 1)"
    count = config.transforms.count
    rows = [EstimateRow(where="transform", count=count, what=what, size=_times(held, own))]
    if config.source.record:
        what = f"at most {READER_ITERATIONS} outputs; its archive has all of them, compressed"
        rows.append(EstimateRow(where="recorder", what=what, size=_times(READER_ITERATIONS, size)))
    for name, stream in secondary.items():
        held = READER_ITERATIONS + stream.window
        what = f"at most {held} of its outputs (window + {READER_ITERATIONS})"
        rows.append(EstimateRow(where=f"secondary stream {name}", what=what, size=None))
    return rows


def _most_boxes(plan: Plan) -> int:
    """Return the most that are read of one output."""
    choice = BoxChoice.of(plan.config, plan.chain)
    return (plan.boxes if choice and choice.reads_first else plan.boxes_read) or 1


def _sample_rows(plan: Plan, measured: int | None, patch: int) -> list[EstimateRow]:
    """Estimate the memory for samples from their declared shapes, at 4 bytes per value."""
    config = plan.config
    replay = config.replay
    capacity = plan.shard_capacity
    sample = sample_bytes(plan.chain) or measured
    if sample is None:
        what = f"{capacity} samples, whose shape the data sets"
        return [EstimateRow(where="replay shard", count=config.parts, what=what, size=None)]
    shard_bytes = capacity * sample
    in_memory = shard_bytes
    if replay.memory_mb is not None:
        in_memory = min(shard_bytes, int(replay.memory_mb * MIB))
    what = (
        f"{capacity} samples (recent {capacity - replay.reservoir} + reservoir {replay.reservoir})"
    )
    if in_memory < shard_bytes:
        what += f"; {(shard_bytes - in_memory) / MIB:.1f} MiB more on disk (memory_mb)"
    rows = [EstimateRow(where="replay shard", count=config.parts, what=what, size=in_memory)]
    if not _is_by_reference(plan, sample):
        what = "all of its samples, copied briefly while saving"
        rows.append(
            EstimateRow(
                where="checkpoint of a shard", count=config.parts, what=what, size=shard_bytes
            )
        )
    validation = _validation_samples(plan)
    is_cut = plan.cut is not None and 0 < patch < sample
    prefetched = config.transforms.prefetch + config.validation.last_outputs
    new_bytes = sample // _sharing(plan) if _is_by_reference(plan, sample) else sample
    return [
        *rows,
        EstimateRow(
            where="driver",
            what=f"{validation} validation {'patches' if is_cut else 'samples'}",
            size=validation * (patch if is_cut else sample),
        ),
        EstimateRow(
            where="samples in flight",
            what=f"of {prefetched} outputs (transforms.prefetch, validation.last)",
            size=_times(prefetched * new_bytes, plan.boxes_read),
        ),
    ]


def _is_by_reference(plan: Plan, sample_bytes: int) -> bool:
    return stores_frames(plan) and sample_bytes >= stored.LARGE_BYTES


def _sharing(plan: Plan) -> int:
    """Overlapping time windows share their frames, unless a later transform copies them."""
    windows = chains.time_windows(plan.chain)
    return windows.length if windows and not chains.after_window(plan.chain) else 1


def _validation_samples(plan: Plan) -> int:
    """Return the most that are kept. A window of a single simulation has only one output."""
    config = plan.config
    layout = config.source.layout
    has_members = config.source.ensemble or (layout and layout.has_trajectories)
    if has_members or config.validation.data or plan.boxes_read is None:
        return config.validation.max_samples
    return min(config.validation.max_samples, config.validation.windows * plan.boxes_read)


# ---------------------------------------------------------------- the peak on one machine


@dataclass(frozen=True, kw_only=True)
class Peak:
    """A run's memory in bytes.

    Attributes:
        parts: What must be in memory, by description.
        frames: Stored frames, of which Ray moves any excess over `store` to disk.
        store: The size of the object store.
        batch: The frames of one step, which cannot be on disk while they are gathered.
        node: The memory of this machine.
        remedy: How the run would read less of each output.
    """

    parts: dict[str, int]
    frames: int
    store: int
    batch: int
    node: int
    remedy: str = FEWER_BOXES

    @property
    def total(self) -> int:
        return sum(self.parts.values()) + min(self.frames, self.store)

    @property
    def fits(self) -> bool:
        """Whether the run fits if it spills all that it can."""
        return sum(self.parts.values()) + self.batch <= self.node

    def __str__(self) -> str:
        return self.describe("on one machine, without the simulation")

    def describe(self, case: str) -> str:
        parts = self.parts | {"stored frames": min(self.frames, self.store)}
        listed = ", ".join(f"{name} {size / GIB:.1f}" for name, size in parts.items() if size)
        spilled = self.frames - self.store
        return (
            f"peak memory {case}: {self.total / GIB:.1f} GiB of "
            f"{self.node / GIB:.1f} ({listed})"
            + (f"; {spilled / GIB:.1f} GiB more spill to disk" if spilled > 0 else "")
        )

    def check(self) -> None:
        """Raise ConfigError if the run cannot fit, however much it spills."""
        if not self.fits:
            raise ConfigError(
                f"The run does not fit into memory; {self}. Lower replay.batch_size, "
                f"replay.reservoir, learners.count or replay.memory_mb, or {self.remedy}. For a "
                "run on other machines, set cluster.address or use `billow submit`."
            )


def estimate_peak(plan: Plan, sizes: Sizes, *, iterations: int | None) -> Peak | None:
    """Return the peak of a run over so many iterations, or None without a sample to measure."""
    if sizes.arrays is None:
        return None
    config = plan.config
    boxes = plan.boxes_read or 1
    sample = sum(sizes.arrays.values())  # bytes
    batch = config.replay.batch_size * (sizes.sampled_bytes or sample)  # bytes of a micro-batch
    by_reference = _is_by_reference(plan, sample)
    mesh = sum(sizes.arrays[name] for name in repeated_arrays(plan.chain)) if by_reference else 0
    sample -= mesh  # which is taken to be static

    # Numbers of samples.
    total = boxes * iterations if iterations else math.inf
    validation = min(_validation_samples(plan), total / config.validation.every)
    in_replay = min(config.parts * plan.shard_capacity, total - validation)

    windows = chains.time_windows(plan.chain)
    sharing = _sharing(plan)
    whole_bytes = patch_bytes = 0.0
    if plan.cut is not None and sizes.sampled_bytes < sample:  # validation keeps copies of parts
        patch_bytes, validation = validation * sizes.sampled_bytes, 0
        if plan.cuts_domain and windows:
            step = sample * (windows.history + 1) / windows.length
            whole_bytes = max(whole_outputs.ROOM_BYTES, whole_outputs.FEWEST * step)
    # Random values stand in for the sample of a simulation that is too large to try.
    read_per_iteration = boxes * sizes.read_bytes or iteration_bytes(plan) or 0
    new_per_iteration = boxes * sample / sharing

    model = STATES * sizes.state_bytes + GRADIENTS * sizes.gradient_bytes
    if config.reducer.momentum:  # also a copy of the state, to which a block may return
        model += sizes.state_bytes + MOMENTA * sizes.gradient_bytes
    parts = {
        "processes": _process_bytes(plan, by_reference=by_reference),
        "readers": (read_per_iteration + new_per_iteration) * _most_boxes(plan) / boxes,
        "model": config.learners.count * model + 2 * sizes.state_bytes,
        "batches": config.learners.count * BATCHES * batch,
        "validation": patch_bytes,
    }
    store_mb = config.cluster.object_store_mb
    budget_mb = memory.replay_budget_mb(config)
    frames = 0.0
    if by_reference:
        store_mb = memory.store_mb(store_mb, budget_mb)
        all_frames = total * sample / sharing
        kept = (in_replay + validation) * sample
        if sharing > 1 and iterations:  # a frame remains if any of its windows does
            kept = all_frames * (1 - (1 - (in_replay + validation) / total) ** sharing)
        elif sharing > 1:  # the recent windows overlap
            recent = config.parts * (plan.shard_capacity - config.replay.reservoir)
            kept -= max(0, recent - boxes) * sample * (1 - 1 / sharing)
        kept += whole_bytes
        waiting = config.transforms.prefetch + config.validation.last_outputs
        in_flight = (waiting + 1) * new_per_iteration
        if windows:  # the frames of windows that are not complete yet
            in_flight += (windows.length - 1) * windows.stride * read_per_iteration
        frames = min(kept + in_flight, all_frames) + (config.transforms.prefetch + 1) * mesh
    else:
        replay = in_replay * sample
        in_memory = replay
        if budget_mb and not chains.is_ragged(plan.chain):  # ragged samples never spill
            in_memory = min(replay, budget_mb * MIB)
        checkpoint = 2 * replay  # it copies the shards twice
        parts["replay"] = in_memory + checkpoint + validation * sample + whole_bytes
    return Peak(
        parts={name: int(size) for name, size in parts.items()},
        frames=int(frames),
        store=store_mb * MIB,
        batch=config.parts * batch if by_reference else 0,
        node=memory.node_bytes(),
        remedy=WITHOUT_ASSEMBLE if any(type(s) is Assemble for s in plan.chain) else FEWER_BOXES,
    )


def _process_bytes(plan: Plan, *, by_reference: bool) -> int:
    """Return the memory of a run's processes without any data."""
    config = plan.config
    stages = config.learners.stages
    learners = config.learners.count * (stages.count if stages else 1)
    actors = config.transforms.count + config.parts
    if may_divide(plan.chain, config.transforms.count) and (plan.boxes or 1) >= FEWEST_FRAMES:
        actors += config.transforms.count  # for the time windows
    learner_mb = LEARNER_MB
    if by_reference:
        actors += 1  # the node's helper
        learner_mb += KERNEL_MB
    return MIB * (DRIVER_MB + RAY_MB + learners * learner_mb + actors * ACTOR_MB)
