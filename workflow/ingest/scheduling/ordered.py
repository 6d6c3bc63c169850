"""Apply the stages that need all frames in stream order: a time window and those after it.

The windows do not depend on which actor read a box, survive the loss of any actor, and are part of
every checkpoint. With many readers and boxes, window actors form them; see `divided_windows`.

The driver adds the frames itself if they are few, and for the rare iteration in which one box
affects the others. Of large frames it has only references. If later stages need their values,
window actors apply them.
"""

from __future__ import annotations

import copy
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter

from workflow.data.arrays import stored
from workflow.data.protocols import Normaliser, Transform
from workflow.data.types import Dropped, Frame, Sample
from workflow.errors import PayloadLost
from workflow.ingest import chain as chains
from workflow.ingest.detached import fetch_list
from workflow.ingest.messages import SampleResult, WindowOrder, WindowRequest
from workflow.ingest.partition import ShardGroups, WindowGroups
from workflow.ingest.scheduling.divided_windows import DividedWindows, WindowState
from workflow.ingest.scheduling.window_jobs import (
    OrderedResult,
    PreparedFrames,
    WindowActors,
    WindowJob,
)
from workflow.runtime.dispatcher import DriverContext

# A run with fewer of either is spared the window actors' processes and calls.
FEWEST_READERS = 4
FEWEST_FRAMES = 8  # of the first iteration that has any


def may_divide(chain: Sequence[Transform], readers: int) -> bool:
    """Return whether window actors form a chain's time windows, given enough frames."""
    return readers >= FEWEST_READERS and chains.stacks_first(chain)


class OrderedStages:
    """Turns the frames that transform actors prepared into samples.

    Args:
        driver: The run's shared services.
        chain: The transforms, in order. One of them must have time windows.
        normaliser: Measures the training samples, if given.
        seed: The seed of the run.
        groups: The replay shards.
        actors: Largest number of window actors, which is that of the readers.
        timeout_s: Timeout for their work on one iteration.
        no_masks: Why frames with invalid cells must be dropped, or "" if they can be masked.

    Attributes:
        windows: The time windows of the run. Their tracks may be with the actors.
        holders: How readers are to divide their frames into lists.
        actors: The window actors.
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
        self._executor = driver.executor
        self._normaliser = normaliser
        self._seed = seed
        self._servers = groups
        self._max_actors = actors
        self._chain = copy.deepcopy(tuple(chain))  # it accumulates state
        self._stacks_first = chains.stacks_first(self._chain)
        windows = chains.time_windows(self._chain)
        assert windows is not None
        windows.no_masks = no_masks
        self.windows = windows
        self.holders = WindowGroups(actors if may_divide(chain, actors) else 1)
        self._divides: bool | None = None if len(self.holders) > 1 else False  # None: undecided
        arguments = {"chain": chain, "normaliser": normaliser, "seed": seed, "servers": groups}
        self.actors = WindowActors(driver, arguments, timeout_s=timeout_s)
        self._divided = DividedWindows(
            driver.executor,
            windows,
            self.actors,
            holders=self.holders,
            servers=groups,
            makes_arrays=bool(chains.after_window(self._chain)),
            on_idle=self._advance,
        )
        self._waiting: deque[OrderedResult] = deque()  # for the tracks to return

    def add(self, result: OrderedResult) -> None:
        """Start on the frames of the next iteration. The result may be complete at once."""
        frames = len(result.frames.boxes)
        if self._divides is None and frames:
            self._divides = frames >= FEWEST_FRAMES
        self._waiting.append(result)
        if len(self._waiting) == 1:
            self._advance()

    def turn(self) -> None:
        """Send the iterations that have accumulated to the actors."""
        self._divided.turn()

    def state(self) -> WindowState:
        """Return the state of the time windows, at a time when all results are complete."""
        return self._divided.state()

    def _advance(self) -> None:
        while self._waiting:
            may_offer = self._divides and not self._waiting[0].frames.begins_turn
            if may_offer and self._divided.offer(self._waiting[0]):
                self._waiting.popleft()
            elif self._divided.recall():
                self._add_singly(self._waiting.popleft())  # after an error it stays incomplete
            else:
                return

    def _add_singly(self, result: OrderedResult) -> None:
        """Add each frame to its window, and complete it here or in a window actor."""
        began = time.monotonic()
        result.before = self.state()
        prepared = result.frames
        if prepared.begins_turn:
            self.windows.end_tracks(prepared.member)
        self.windows.held_out = prepared.held_out
        own = SampleResult()
        by_group: dict[int, list[Sample]] = defaultdict(list)
        by_actor: dict[int, list[Frame]] = defaultdict(list)
        for frame in self._fetch(prepared):
            made = self._finish(frame)
            if isinstance(made, Frame):
                by_actor[made.box.index % self._max_actors].append(made)
            elif isinstance(made, Dropped):
                own.dropped.append(made)
            else:
                own.add(made, self._chain, None if prepared.held_out else self._normaliser)
                by_group[self._servers.group_for(made.box.index, prepared.shards)].append(made)
        own.compute_s = time.monotonic() - began
        result.add(own, dict(by_group))
        if by_actor:
            jobs = [self._job(result, actor, frames) for actor, frames in by_actor.items()]
            self.actors.run(jobs, partial(_mark_complete, result))
        else:
            result.is_complete = True

    def _fetch(self, prepared: PreparedFrames) -> list[Frame]:
        frames = []
        for entry in (entry for pack in prepared.packs for entry in pack.values()):
            with suppress(PayloadLost):
                frames += fetch_list(self._executor, entry)
        return sorted(frames, key=attrgetter("key"))

    def _finish(self, frame: Frame) -> Sample | Frame | Dropped:
        """Add a frame to its window. Return the sample, or a frame for a window actor."""
        if not self._stacks_first:
            return chains.finish(self._chain, frame, seed=self._seed)
        windowed = chains.add_to_window(self._chain, frame, seed=self._seed)
        if isinstance(windowed, Dropped):
            return windowed
        # Once there are actors, they hold the state of the later stages.
        if self._divides or self.actors.started or self._needs_values(windowed):
            return windowed
        return chains.complete(self._chain, windowed, seed=self._seed)

    def _needs_values(self, frame: Frame) -> bool:
        if chains.after_window(self._chain) and stored.any_stored(frame.arrays):
            return True  # even a stage that keeps references may add large arrays
        return chains.needs_values(self._chain, self._normaliser, frame)

    def _job(self, result: OrderedResult, actor: int, frames: list[Frame]) -> WindowJob:
        shards = result.frames.shards
        sources = stored.sources_of(array for frame in frames for array in frame.arrays.values())
        order = WindowOrder(
            shards=shards,
            groups=self._servers.groups_for((frame.box.index for frame in frames), shards),
            held_out=result.frames.held_out,
            slots=len(frames) if sources else 0,
        )
        request = WindowRequest(orders=[order], sources=sources)
        return WindowJob(actor=actor, request=request, lists=[[frames]], results=[result])


def _mark_complete(result: OrderedResult) -> None:
    result.is_complete = True
    result.done()
