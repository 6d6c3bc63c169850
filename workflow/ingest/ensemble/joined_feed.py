"""Join a member's streams. An output that a secondary one lacks is skipped, with a warning."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from workflow.data.types import StreamState
from workflow.errors import BillowError, NodeLost
from workflow.ingest.ensemble.feeds import SCAN_S, Feed, MakeFeed, Output, StreamFeed
from workflow.ingest.ensemble.live_feed import LiveFeed
from workflow.streams import open_reader
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import detect_engine
from workflow.streams.join import Join, PolledInput
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.labels import SECONDARY, decode_secondary, encode_secondary
from workflow.streams.openpmd.schema import BASE, MESHES, PARTICLES, PATCHES, Layout
from workflow.streams.openpmd.step import StreamWarnings, path_of
from workflow.streams.sst.contact import read_contact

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


def first_date(path: Path, layout: SourceLayout) -> str | None:
    """Return the date from which a finished series counts, or None if it cannot be read."""
    with suppress(BillowError):  # its member reports that
        reader = open_reader(detect_engine(path), path, name=path.name, follow=False, layout=layout)
        with closing(reader):
            first = reader.poll()
            return first.date if isinstance(first, Iteration) else None
    return None


def finished_feed(files: Sequence[Path], *, name: str, layout: SourceLayout | None) -> Feed:
    """Return the feed of a finished series, and of the secondary series that follow it."""
    main, *others = files

    def open_main() -> Feed:
        return StreamFeed(detect_engine(main), main, name=name, follow=False, layout=layout)

    if not others:
        return open_main()
    secondaries = [Secondary(path=path, options={"name": name}) for path in others]
    return JoinedFeed(open_main, secondaries, lambda join: join.list_outputs(files, layout, False))


class _Stream(PolledInput[Output]):
    """A feed, which may have yet to appear."""

    def __init__(self, open_feed: Callable[[], Feed | None], window: int, live: bool) -> None:
        super().__init__(window=window, live=live)
        self._open_feed = open_feed
        self.feed = open_feed()
        self.has_matched = False  # with the main stream

    def poll(self, writer_at: float) -> tuple[int, Output] | None:
        if self.feed is None and time.monotonic() >= self.empty_at + SCAN_S:
            self.empty_at = time.monotonic()
            self.feed = self._open_feed()
        if self.feed is None:
            return None
        if isinstance(self.feed, StreamFeed):
            self.feed.note_writer_at(writer_at)
        if output := self.feed.poll():
            return output.iteration, output
        self.empty_at = self.feed.empty_at
        return None

    def state(self) -> StreamState:
        return self.feed.state() if self.feed else StreamState.RUNNING


class JoinedFeed:
    """A `Feed` whose outputs have the records of all streams. The main stream's take precedence."""

    pid: int | None = None

    def __init__(
        self,
        open_main: MakeFeed,
        secondaries: Sequence[Secondary],
        prepare: Callable[[Join[Output]], None] = lambda join: None,
    ) -> None:
        self._main = _Stream(open_main, max(one.window for one in secondaries), live=True)
        self._others: dict[_Stream, Secondary] = {}
        self._warnings = StreamWarnings(secondaries[0].options["name"])
        self.empty_at = 0.0
        try:
            for one in secondaries:
                stream = _Stream(one.open, one.window, detect_engine(one.path) == "sst")
                self._others[stream] = one
                if stream.feed is None and not one.follows:
                    raise _missing(one)
            waits_s = (GRACE_S, LAST_OUTPUT_S) if secondaries[0].follows else ()
            self._join = Join(self._main, [*self._others], *waits_s)
            prepare(self._join)
        except BaseException:
            self.close()
            raise

    def poll(self) -> Output | None:
        if (found := self._join.poll()) is None:
            self.empty_at = self._main.empty_at
            for stream, secondary in self._others.items() if self._join.is_over() else ():
                if stream.feed is None:
                    raise _missing(secondary)
                if not stream.has_matched:
                    path = secondary.path
                    raise NodeLost(f"{path} has no iteration in common with its main stream")
            return None
        output, matches = found
        for (stream, secondary), match in zip(self._others.items(), matches, strict=True):
            if match is not None:
                output = _joined(output, match)
                stream.has_matched = True
            elif not stream.outputs and stream.state() is StreamState.PRODUCER_LOST:
                raise NodeLost(f"it did not close {secondary.path}")
            else:
                why = f"outputs that {secondary.path} lacks are skipped"
                self._warnings.warn(why, why, iteration=output.iteration)
        return output if all(matches) else None

    def state(self) -> StreamState:
        unfinished = (one for one in self._others if one.live and one.feed and not one.is_over)
        is_quiet = all(one.is_silent(self._main.read_at, LAST_OUTPUT_S) for one in unfinished)
        return self._main.state() if self._join.is_over() and is_quiet else StreamState.RUNNING

    def close(self) -> None:
        for stream in (self._main, *self._others):
            if stream.feed is not None:
                stream.feed.close()


def _missing(secondary: Secondary) -> NodeLost:
    return NodeLost(f"it wrote nothing to {secondary.path}; check source.secondary_streams")


def _joined(main: Output, secondary: Output) -> Output:
    first: Layout = main.content
    second = _in_groups_of(first, secondary.content)
    added = _owners(second, first) - _owners(first, first)
    added |= decode_secondary(first.attributes.get(BASE + SECONDARY))
    mark = {BASE + SECONDARY: encode_secondary(added)}  # so that only the others define the boxes
    content = replace(
        first,
        variables=second.variables | first.variables,
        attributes=second.attributes | first.attributes | mark,
        groups=first.groups | second.groups,
    )
    return replace(main, content=content, digest=main.digest + secondary.digest)


def _owners(layout: Layout, main: Layout) -> set[str]:
    """Return the meshes and species of a layout whose records are in the main stream's groups."""
    attributes = layout.attributes | main.attributes
    roots = (BASE + path_of(attributes.get(key), default) for key, default in GROUPS.items())
    return {child[len(root) : -1] for root in roots for child in _children(layout, root)}


def _children(layout: Layout, root: str) -> tuple[str, ...]:
    inside = (name for name in (*layout.groups, *layout.variables) if name.startswith(root))
    return tuple({f"{root}{name[len(root) :].partition('/')[0]}/" for name in inside})


def _patches(layout: Layout, species: str) -> list[Any]:
    """Return where each box of a species lies, and which rows it has."""
    names = sorted(name for name in layout.variables if name.startswith(species + PATCHES))
    return [block.tolist() for name in names for _, block in layout.variables[name].blocks]


def _in_groups_of(main: Layout, secondary: Layout) -> Layout:
    """Move records to the main stream's groups, without those that it has."""
    moves = {}
    for key, default in GROUPS.items():
        own = path_of(secondary.attributes.get(key), default)
        moves[BASE + own] = BASE + path_of(main.attributes.get(key), own)
    (_, meshes), (own_species, species) = moves.items()
    taken = _children(main, meshes)
    for root in _children(main, species):
        is_alike = _patches(main, root) == _patches(secondary, own_species + root[len(species) :])
        taken += _children(main, root) if is_alike else (root,)  # or its rows would not match

    def moved[T](items: Mapping[str, T]) -> dict[str, T]:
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
