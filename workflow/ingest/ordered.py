"""Apply the stages that need all frames in stream order: a time window and those after it.

The driver keeps the windows, so they do not depend on which actor read a box, survive the loss of
any actor, and are part of every checkpoint. Of large frames it has only references; if later stages
need their values, window actors apply them.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from workflow import stored
from workflow.errors import BillowError, NodeLost, PayloadLost
from workflow.ingest import chain as chains
from workflow.ingest import packing
from workflow.ingest.messages import Pack, SampleResult
from workflow.ingest.partition import ShardGroups
from workflow.ingest.window_actor import WindowActor
from workflow.protocols import Normaliser, Transform
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle, ProcessInfo
from workflow.types import Dropped, Frame, Sample


@dataclass(kw_only=True)
class OrderedResult(SampleResult):
    """The samples of one iteration. Its `compute_s` counts only the time in window actors."""

    packs: list[Pack] = field(default_factory=list)
    pending_calls: int = 0  # to window actors


@dataclass(frozen=True, eq=False, kw_only=True)
class _Job:
    """The frames of an iteration that one window actor completes."""

    actor: int
    frames: list[Frame]
    groups: Mapping[int, int]  # box index -> replay server
    held_out: bool
    result: OrderedResult  # of the whole iteration
    done: Callable[[], None]


class OrderedStages:
    """Turns the frames that transform actors prepared into samples.

    Args:
        driver: The run's shared services.
        chain: The transforms, in order. One of them must have time windows.
        normaliser: Measures the training samples, if given.
        seed: The seed of the run.
        groups: The replay shards.
        actors: Largest number of window actors. They start when they are first needed.
        timeout_s: Timeout for each of their calls.
        no_masks: Why frames with invalid cells must be dropped, or "" if they can be masked.

    Attributes:
        windows: The time windows of the run.
        actors: The window actors that have started, by index.
    """

    def __init__(
        self,
        driver: DriverContext,
        chain: Sequence[Transform],
        normaliser: Normaliser | None,
        *,
        seed: int,
        groups: ShardGroups,
        actors: int,
        timeout_s: float,
        no_masks: str = "",
    ) -> None:
        self._driver = driver
        self._executor = driver.executor
        self._normaliser = normaliser
        self._seed = seed
        self._groups = groups
        self._max_actors = actors
        self._timeout_s = timeout_s
        self._initial_chain = chain  # for the actors; the copy below accumulates state
        self._chain = copy.deepcopy(tuple(chain))
        self._stacks_first = chains.stacks_first(self._chain)
        windows = chains.time_windows(self._chain)
        assert windows is not None
        windows.no_masks = no_masks
        self.windows = windows
        self.actors: dict[int, ActorHandle] = {}
        self._pending_jobs = 0

    def apply(
        self,
        packs: Sequence[Pack],
        shards: Mapping[int, int],
        *,
        held_out: bool,
        done: Callable[[], None],
    ) -> OrderedResult:
        """Process the next iteration of the stream.

        Args:
            packs: The results of the transform actors. The last list of each holds the frames.
            shards: The replay shard of each box, by index.
            held_out: Whether the iteration is for validation.
            done: Called after each of the result's `pending_calls`.

        Returns:
            The result, which is complete once it has no `pending_calls`. A frame that was lost with
            its machine is neither made nor dropped.
        """
        frames = [frame for pack in packs for frame in self._fetch(pack[max(pack)])]
        groups = {box: self._groups.group_of[shard] for box, shard in shards.items()}
        by_group: dict[int, list[Sample]] = {}
        by_actor: dict[int, list[Frame]] = {}
        result = OrderedResult()
        self.windows.held_out = held_out
        for frame in sorted(frames, key=lambda frame: frame.key):
            made = self._finish(frame)
            if isinstance(made, Frame):
                by_actor.setdefault(made.box.index % self._max_actors, []).append(made)
            elif isinstance(made, Dropped):
                result.dropped.append(made)
            else:
                result.made.append(made.key)
                result.kept_bytes += sum(array.nbytes for array in made.arrays.values())
                if self._normaliser is not None and not held_out:
                    result.moments[made.key] = chains.measure(self._chain, self._normaliser, made)
                by_group.setdefault(groups[made.box.index], []).append(made)
        if result.made:
            result.packs.append(self._pack(by_group))
        result.pending_calls = len(by_actor)
        for actor, own in by_actor.items():
            job = _Job(
                actor=actor,
                frames=own,
                groups={frame.box.index: groups[frame.box.index] for frame in own},
                held_out=held_out,
                result=result,
                done=done,
            )
            self._send(job)
        return result

    def _fetch(self, payload: Any) -> list[Frame]:
        try:
            return list(self._executor.fetch(payload))
        except PayloadLost:
            return []

    def _finish(self, frame: Frame) -> Sample | Frame | Dropped:
        """Add a frame to its window. Return the sample, or a frame for a window actor."""
        if not self._stacks_first:
            return chains.finish(self._chain, frame, seed=self._seed)
        windowed = chains.add_to_window(self._chain, frame, seed=self._seed)
        if isinstance(windowed, Dropped):
            return windowed
        # Once there are actors, they hold the state of the later stages.
        if self.actors or self._needs_values(windowed):
            return windowed
        return chains.complete(self._chain, windowed, seed=self._seed)

    def _needs_values(self, frame: Frame) -> bool:
        if chains.after_window(self._chain) and stored.any_stored(frame.arrays):
            return True  # even a stage that keeps references may add large arrays
        return chains.needs_values(self._chain, self._normaliser, frame)

    def _pack(self, by_group: Mapping[int, list[Sample]]) -> Pack:
        """Return the lists themselves if they refer to stored frames, or else references."""
        if any(stored.any_stored(one.arrays) for samples in by_group.values() for one in samples):
            return by_group
        return {group: self._executor.keep(samples) for group, samples in by_group.items()}

    # ------------------------------------------------------------ window actors

    def _send(self, job: _Job) -> None:
        if job.actor not in self.actors:
            self._start(job.actor)
        call = self._executor.call(
            self.actors[job.actor],
            "complete",
            job.frames,
            job.groups,
            job.held_out,
            payloads=len(set(job.groups.values())) + len(job.frames),
        )
        self._pending_jobs += 1
        self._driver.dispatcher.expect(
            call,
            partial(self._on_completed, job, call),
            partial(self._on_failed, job, call.node),
            within_s=self._timeout_s * self._pending_jobs,  # it may have to wait for the others
        )

    def _start(self, index: int) -> None:
        arguments = {
            "chain": self._initial_chain,
            "normaliser": self._normaliser,
            "seed": self._seed,
        }
        node, call = self._executor.start(f"window-{index}", "window", WindowActor, arguments)
        self.actors[index] = node

        def started(process: ProcessInfo) -> None:
            node.pid = process.pid
            node.host = process.host

        self._driver.dispatcher.expect(call, started, lambda error: None)  # its first job fails too

    def _on_completed(self, job: _Job, call: ActorFuture, part: SampleResult) -> None:
        result = job.result
        if part.made:
            pack = packing.unpack(self._executor, part, call.payloads, job.frames)
            result.packs.append(pack)
        result.made = sorted([*result.made, *part.made])
        result.dropped += part.dropped
        result.moments |= part.moments
        result.kept_bytes += part.kept_bytes
        result.compute_s += part.compute_s
        result.pending_calls -= 1
        self._pending_jobs -= 1
        job.done()

    def _on_failed(self, job: _Job, node: ActorHandle, error: BillowError) -> None:
        """Repeat a job on a replacement of its actor. The frames are still in the store."""
        self._pending_jobs -= 1
        if not isinstance(error, NodeLost):
            raise error
        if self.actors[job.actor] is node:  # no other job has replaced it yet
            self._executor.kill(node)
            self._driver.journal.write("transform/lost", node=node.name, why=str(error))
            self._driver.restarts.note(node.name, str(error))
            self._start(job.actor)
        self._send(job)
