"""Join a member's secondary streams with its main stream, by iteration.

A simulation writes to its streams in turn, and may wait for the reader of each. So all are read
ahead, and one that has filled its window moves on once the other has had nothing for `GRACE_S`.
An output that a secondary stream lacks is skipped, with a warning.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from workflow.ensemble.feeds import SCAN_S, Feed, MakeFeed, Output, StreamFeed
from workflow.ensemble.live_feed import LiveFeed
from workflow.errors import NodeLost
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import detect_engine
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.openpmd.iteration import BASE
from workflow.streams.openpmd.schema import MESHES, PARTICLES, Layout
from workflow.streams.openpmd.step import StreamWarnings, path_of
from workflow.streams.sst.contact import read_contact
from workflow.streams.status import OVER
from workflow.types import StreamState

T = TypeVar("T")
GROUPS = {"/meshesPath": MESHES, "/particlesPath": PARTICLES}  # attributes, with their defaults
GRACE_S = 1.0  # for an output that is written to get through its reader
LAST_OUTPUT_S = 5.0  # for a secondary stream, after the end of a live main stream


@dataclass(frozen=True, kw_only=True)
class Secondary:
    """How to read a secondary stream of a member.

    Attributes:
        path: Its contact file or series.
        window: The number of outputs by which it may be ahead of the main stream, or behind.
        follows: Whether the member is still running.
        options: For `streams.open_reader`.
    """

    path: Path
    window: int = 4
    follows: bool = False
    options: dict[str, Any]

    def open(self) -> Feed | None:
        """Return its feed, or None if it does not exist yet."""
        engine = detect_engine(self.path)
        if engine == "sst":
            contact, _ = read_contact(self.path)
            return None if contact is None else LiveFeed(self.path, contact=contact, **self.options)
        if not existing_files(self.path, engine):
            return None
        idle_s = math.inf if self.follows else None
        name = self.options["name"]
        return StreamFeed(engine, self.path, name=name, follow=self.follows, idle_s=idle_s)


def finished_feed(files: Sequence[Path], *, name: str, layout: SourceLayout | None) -> Feed:
    """Return the feed of a finished series, and of the secondary series that follow it."""
    main, *others = files

    def open_main() -> Feed:
        return StreamFeed(detect_engine(main), main, name=name, follow=False, layout=layout)

    if not others:
        return open_main()
    return JoinedFeed(open_main, [Secondary(path=path, options={"name": name}) for path in others])


class _Queue:
    """The outputs of one stream that have yet to be joined."""

    def __init__(self, open_feed: Callable[[], Feed | None]) -> None:
        self._open_feed = open_feed
        self._scan_at = 0.0
        self.feed = open_feed()
        self.outputs: deque[Output] = deque()
        self.read_at = time.monotonic()  # when the newest arrived, or the stream ended
        self.empty_at = 0.0  # up to which no further one has arrived
        self.is_over = False
        self.has_matched = False  # with the main stream

    def read(self, most: int) -> None:
        """Take one more output, unless there are `most` already."""
        now = time.monotonic()
        if self.feed is None and now >= self._scan_at:
            self._scan_at = now + SCAN_S
            self.feed = self._open_feed()
            self.empty_at = now
        if self.feed is None or self.is_over or len(self.outputs) >= most:
            return
        output = self.feed.poll()
        if output is not None:
            self.outputs.append(output)
            self.read_at = now
        elif self.feed.state() in OVER:
            self.is_over = True
            self.read_at = now
        else:
            self.empty_at = self.feed.empty_at

    def is_silent(self, other: _Queue, seconds: float) -> bool:
        """Return whether it has had nothing for so long after the last news of both streams."""
        return self.empty_at > max(self.read_at, other.read_at) + seconds


class JoinedFeed:
    """A `Feed` whose outputs have the records of all streams. The main stream's take precedence."""

    pid: int | None = None

    def __init__(self, open_main: MakeFeed, secondaries: Sequence[Secondary]) -> None:
        self._main = _Queue(open_main)
        self._others: list[tuple[Secondary, _Queue]] = []
        self._ahead = 1 + max(secondary.window for secondary in secondaries)
        self._warnings = StreamWarnings(secondaries[0].options["name"])
        self.empty_at = 0.0
        try:
            for secondary in secondaries:
                self._others.append((secondary, _Queue(secondary.open)))
        except BaseException:
            self.close()
            raise

    def poll(self) -> Output | None:
        main = self._main
        main.read(self._ahead)
        is_decided = [self._advance(secondary, queue) for secondary, queue in self._others]
        if main.outputs and all(is_decided):
            return self._join(main.outputs.popleft())
        self.empty_at = main.empty_at
        if main.is_over and not main.outputs:
            self._require_matches()
        return None

    def _join(self, output: Output) -> Output | None:
        is_complete = True
        for secondary, queue in self._others:
            if queue.outputs and queue.outputs[0].iteration == output.iteration:
                output = _joined(output, queue.outputs.popleft())
                queue.has_matched = True
            else:
                is_complete = False
                why = f"outputs that {secondary.path} lacks are skipped"
                self._warnings.warn(why, why, iteration=output.iteration)
        return output if is_complete else None

    def _advance(self, secondary: Secondary, queue: _Queue) -> bool:
        """Read towards the main stream's oldest output. Return whether its match is decided."""
        main = self._main
        if isinstance(queue.feed, StreamFeed) and main.outputs:
            queue.feed.note_writer_at(math.inf if main.is_over else main.outputs[-1].iteration)
        queue.read(1 + secondary.window)
        if not main.outputs:
            is_full = len(queue.outputs) > secondary.window
            if queue.outputs and (main.is_over or (is_full and main.is_silent(queue, GRACE_S))):
                queue.outputs.popleft()  # or the simulation would wait for its reader
            return False
        while queue.outputs and queue.outputs[0].iteration < main.outputs[0].iteration:
            queue.outputs.popleft()
        if queue.outputs:
            return True
        if queue.is_over:
            if queue.feed is not None and queue.feed.state() is StreamState.PRODUCER_LOST:
                raise NodeLost(f"it did not close {secondary.path}")
            return True
        if not secondary.follows:
            if queue.feed is None:
                raise _missing(secondary)
            return False
        if main.is_over:
            return queue.is_silent(main, LAST_OUTPUT_S)
        return len(main.outputs) > secondary.window and queue.is_silent(main, GRACE_S)

    def _require_matches(self) -> None:
        for secondary, queue in self._others:
            if queue.feed is None:
                raise _missing(secondary)
            if not queue.has_matched:
                raise NodeLost(f"{secondary.path} has no iteration in common with its main stream")

    def state(self) -> StreamState:
        main = self._main
        assert main.feed is not None
        is_open = main.outputs or not main.is_over or self._has_open_stream()
        return StreamState.RUNNING if is_open else main.feed.state()

    def _has_open_stream(self) -> bool:
        """Return whether the simulation may still be writing to a live secondary stream."""
        return any(
            isinstance(queue.feed, LiveFeed)
            and not (queue.is_over or queue.is_silent(self._main, LAST_OUTPUT_S))
            for _, queue in self._others
        )

    def close(self) -> None:
        for queue in (self._main, *(queue for _, queue in self._others)):
            if queue.feed is not None:
                queue.feed.close()


def _missing(secondary: Secondary) -> NodeLost:
    return NodeLost(f"it wrote nothing to {secondary.path}; check source.secondary_streams")


def _joined(main: Output, secondary: Output) -> Output:
    first: Layout = main.content
    second = _in_groups_of(first, secondary.content)
    content = replace(
        first,
        variables=second.variables | first.variables,
        attributes=second.attributes | first.attributes,
        groups=first.groups | second.groups,
    )
    return replace(main, content=content, digest=main.digest + secondary.digest)


def _in_groups_of(main: Layout, secondary: Layout) -> Layout:
    """Move records to the main stream's groups, without the meshes and species that it has."""
    moves = {}
    for key, default in GROUPS.items():
        own = path_of(secondary.attributes.get(key), default)
        moves[BASE + own] = BASE + path_of(main.attributes.get(key), own)
    taken = tuple(
        f"{group}/" for group in main.groups if f"{group.rpartition('/')[0]}/" in moves.values()
    )

    def moved(items: Mapping[str, T]) -> dict[str, T]:
        found = {}
        for name, value in items.items():
            old = next((root for root in moves if f"{name}/".startswith(root)), None)
            new = name if old is None else (moves[old] + name[len(old) :]).rstrip("/")
            if not f"{new}/".startswith(taken):
                found[new] = value
        return found

    return replace(
        secondary,
        variables=moved(secondary.variables),
        attributes=moved(secondary.attributes),
        groups={*moved(dict.fromkeys(secondary.groups))},
    )
