"""Time windows whose tracks are with the window actors, so that the driver sees no frame.

The driver keeps what all boxes share, and checks each iteration by its outline; see
`workflow.data.windows.division`. The iterations that it admits wait in a queue. Each actor gets its
frames of all of them in one call, with its tracks, and returns the samples and the new tracks.
The tracks thus survive the loss of any actor or machine, and a checkpoint can take them at any
iteration.
"""

from __future__ import annotations

import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from workflow.data.arrays import stored
from workflow.data.arrays.stored import Source
from workflow.data.types import Array
from workflow.data.windows import TimeWindows
from workflow.errors import PayloadLost
from workflow.ingest import detached
from workflow.ingest.actors.window_actor import attach_tracks, detach_tracks
from workflow.ingest.messages import WindowOrder, WindowRequest
from workflow.ingest.partition import ShardGroups, WindowGroups
from workflow.ingest.scheduling.window_jobs import (
    OrderedResult,
    PreparedFrames,
    WindowActors,
    WindowJob,
)
from workflow.runtime.executor import Executor, RefItem, SharedArgument


class HeldTracks(NamedTuple):
    """The tracks of one actor: encoded or as a reference, and the sources of their pieces."""

    content: Any
    sources: Mapping[str, Source]


@dataclass
class WindowState:
    """The time windows at one moment. Any thread may call it to get their `state`."""

    executor: Executor
    windows: TimeWindows
    held: Sequence[HeldTracks] = ()  # that `windows` lacks

    def __call__(self) -> Mapping[str, Array]:
        whole = self.windows.snapshot()
        for content, sources in self.held:
            with suppress(PayloadLost):  # as with frames that were lost with their machine
                whole.add_tracks(attach_tracks(self.executor.fetch(content), sources))
        return whole.state()


class _Admitted(NamedTuple):
    """An iteration in the queue, and the state before it, whose `held` is not final yet."""

    result: OrderedResult
    before: WindowState


class DividedWindows:
    """Passes iterations to the actors that hold the tracks.

    Args:
        executor: That of the run.
        windows: The shared state. It has the tracks until `offer` succeeds, and after `recall`.
        actors: Make the calls.
        holders: The actor of each box.
        servers: The replay shards.
        makes_arrays: Whether stages after the time window may add large arrays.
        on_idle: Called when the actors have finished all iterations in the queue.
    """

    def __init__(
        self,
        executor: Executor,
        windows: TimeWindows,
        actors: WindowActors,
        *,
        holders: WindowGroups,
        servers: ShardGroups,
        makes_arrays: bool,
        on_idle: Callable[[], None],
    ) -> None:
        self._executor = executor
        self._windows = windows
        self._actors = actors
        self._holders = holders
        self._servers = servers
        self._makes_arrays = makes_arrays
        self._on_idle = on_idle
        self._held: list[HeldTracks] = []  # by actor
        self._queue: deque[_Admitted] = deque()
        self._sent = 0  # the first so many in the queue are with the actors

    def state(self) -> WindowState:
        """Return the present state, which is complete while the queue is empty."""
        return WindowState(self._executor, self._windows.snapshot(), self._held)

    def offer(self, result: OrderedResult) -> bool:
        """Queue the next iteration, unless its frames have to be added one by one."""
        before = self.state()
        frames = result.frames
        is_empty = not frames.boxes and bool(self._held)
        if not (is_empty or (frames.outline and self._windows.admit(frames.outline))):
            return False
        if not self._held:
            self._hand_out()
        result.before = before
        self._queue.append(_Admitted(result, before))
        return True

    def _hand_out(self) -> None:
        self._held = []
        for tracks in self._windows.remove_tracks().split(len(self._holders)):
            sources = stored.sources_of(tracks.arrays())
            self._held.append(HeldTracks(pickle.dumps(detach_tracks(tracks, sources)), sources))

    def recall(self) -> bool:
        """Return the tracks to the shared windows. False if the queue has to empty first."""
        if self._queue:
            return False
        for content, sources in self._held:
            self._windows.add_tracks(attach_tracks(content, sources))
        self._held = []
        return True

    def turn(self) -> None:
        """Send the waiting iterations, unless the actors are busy."""
        if self._sent or not self._queue:
            return
        results = self._next_results()
        self._sent = len(results)
        windows = SharedArgument(self._windows.snapshot())
        boxes = [self._boxes_by_actor(result.frames) for result in results]
        lists = [_lists_by_actor(result.frames) for result in results]
        jobs = []
        for actor in sorted(set().union(*boxes)):
            own = [by_actor[actor] for by_actor in lists]
            tracks = self._held[actor]
            request = WindowRequest(
                orders=[
                    self._order(result.frames, by_actor[actor], entries)
                    for result, by_actor, entries in zip(results, boxes, own, strict=True)
                ],
                sources={**tracks.sources, **detached.sources_in(chain.from_iterable(own))},
                tracks=tracks.content,
            )
            job = WindowJob(
                actor=actor, request=request, lists=own, results=results, windows=windows
            )
            jobs.append(job)
        if jobs:
            self._actors.run(jobs, partial(self._finish, jobs))
        else:
            self._finish([])

    def _next_results(self) -> list[OrderedResult]:
        """Return the first iterations of the queue, as far as they have the same records.

        What a frame lacks is taken from earlier ones, unless any box has found it to vary.
        """
        results = []
        contents = set()
        for result, _ in self._queue:
            if result.frames.outline:
                contents.add(result.frames.outline.contents)
            if len(contents) > 1:
                break
            results.append(result)
        return results

    def _boxes_by_actor(self, frames: PreparedFrames) -> dict[int, list[int]]:
        boxes = defaultdict(list)
        for box in frames.boxes:
            boxes[self._holders.group_for(box, frames.shards)].append(box)
        return boxes

    def _order(self, frames: PreparedFrames, boxes: list[int], lists: list[Any]) -> WindowOrder:
        is_large = any(isinstance(entry, detached.DetachedList) for entry in lists)
        return WindowOrder(
            shards=frames.shards,
            groups=self._servers.groups_for(boxes, frames.shards),
            held_out=frames.held_out,
            slots=len(boxes) if is_large and self._makes_arrays else 0,
        )

    def _finish(self, jobs: Sequence[WindowJob]) -> None:
        """Complete the iterations that were sent, and note the tracks after each."""
        sent = self._sent
        self._sent = 0
        for position in range(sent):
            result, _ = self._queue.popleft()
            result.is_complete = True
            self._held = [*self._held]  # earlier states keep theirs
            for job in jobs:
                earlier = HeldTracks(RefItem(job.earlier_tracks, position), job.request.sources)
                self._held[job.actor] = earlier if position < sent - 1 else self._take_last(job)
            if self._queue:
                self._queue[0].before.held = self._held
        if not self._queue:
            self._on_idle()
        result.done()

    def _take_last(self, job: WindowJob) -> HeldTracks:
        reply = job.reply
        assert reply is not None
        assert reply.findings is not None
        self._windows.add_findings(reply.findings)
        return HeldTracks(
            reply.tracks, {piece: job.request.sources[piece] for piece in reply.pieces}
        )


def _lists_by_actor(frames: PreparedFrames) -> dict[int, list[Any]]:
    lists = defaultdict(list)
    for pack in frames.packs:
        for actor, entry in pack.items():
            lists[actor].append(entry)
    return lists
