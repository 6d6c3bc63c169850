"""The actor that forms the time windows of some boxes, and applies the stages after them."""

from __future__ import annotations

import copy
import pickle
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any

import numpy as np

from workflow.data.arrays import stored
from workflow.data.arrays.stored import NO_SOURCE, Source
from workflow.data.protocols import Normaliser, Transform
from workflow.data.recipes import by_channel
from workflow.data.types import Array, Dropped, Frame, Sample
from workflow.data.windows import TimeWindows
from workflow.data.windows.division import Tracks
from workflow.errors import PayloadLost
from workflow.ingest import chain as chains
from workflow.ingest.actors import packing
from workflow.ingest.detached import attached
from workflow.ingest.messages import Packs, SampleResult, WindowOrder, WindowReply, WindowRequest
from workflow.ingest.partition import ShardGroups


class WindowActor:
    """Turns the frames that transform actors have stacked into samples.

    Args:
        chain: The transforms, in order.
        normaliser: Measures the training samples, if given.
        seed: The seed of the run.
        servers: The replay shards.
    """

    def __init__(
        self,
        *,
        chain: Sequence[Transform],
        normaliser: Normaliser | None,
        seed: int,
        servers: ShardGroups,
    ) -> None:
        self._chain = copy.deepcopy(tuple(chain))  # transforms may be stateful
        self._normaliser = normaliser
        self._seed = seed
        self._servers = servers

    def process(
        self, request: WindowRequest, shared: TimeWindows | None, *frames: Sequence[Frame]
    ) -> tuple[Any, ...]:
        """Carry out the orders of a request, given the frames for each.

        With the `shared` state of the time windows, the frames continue the request's tracks.
        Without it, they are results of `chain.add_to_window`.

        Returns:
            A `WindowReply`, the tracks after each order but the last, and for each order the
            payloads of `packing.pack`.
        """
        windows = chains.time_windows(self._chain)
        assert windows is not None
        if shared is not None:
            windows.follow(shared, attach_tracks(request.tracks, request.sources))
        reply = WindowReply(results=[])
        payloads = []
        tracks = []
        for order, own in zip(request.orders, frames, strict=True):
            began = time.monotonic()
            given = attached(own, request.sources)
            windowed: Sequence[Frame | Dropped] = given
            if shared is not None:
                windows.held_out = order.held_out
                add = partial(chains.add_to_window, self._chain, seed=self._seed)
                windowed = [*map(add, sorted(given, key=attrgetter("key")))]
                tracks.append(detach_tracks(windows.tracks(), request.sources))
            result, *values = self._complete(order, windowed, request.sources)
            result.compute_s = time.monotonic() - began
            reply.results.append(result)
            payloads += values
        if shared is not None:
            last = tracks.pop()
            reply.tracks = pickle.dumps(last)
            reply.pieces = [*request.sources.keys() & stored.sources_of(last.arrays())]
            reply.findings = windows.remove_tracks().findings
        return (reply, tracks, *payloads)

    def _complete(
        self, order: WindowOrder, frames: Sequence[Frame | Dropped], given: Mapping[str, Source]
    ) -> tuple[Any, ...]:
        """Apply the later stages. A frame that was lost with its machine is left out."""
        result = SampleResult(groups=order.groups)
        packs: Packs = [[] for _ in order.groups]
        by_group = dict(zip(order.groups, packs, strict=True))
        for frame in frames:
            if isinstance(frame, Dropped):
                result.dropped.append(frame)
                continue
            try:
                fetched = self._with_needed_values(frame)
                made = chains.complete(self._chain, fetched, seed=self._seed)
                if isinstance(made, Sample):
                    result.add(made, self._chain, None if order.held_out else self._normaliser)
            except PayloadLost:
                continue
            if isinstance(made, Dropped):
                result.dropped.append(made)
                continue
            if fetched is not frame:
                made = _share_unchanged(made, frame, fetched)
            by_group[self._servers.group_for(made.box.index, order.shards)].append(made)

        def is_scored(name: str, array: Array) -> bool:
            return order.held_out and by_channel(self._normaliser, name, array.ndim)

        return packing.pack(result, packs, order.slots, is_scored, given=given.keys())

    def _with_needed_values(self, frame: Frame) -> Frame:
        if chains.needs_values(self._chain, self._normaliser, frame):
            return replace(frame, arrays=stored.fetched(frame.arrays))
        return frame


def detach_tracks(tracks: Tracks, pieces: Iterable[str]) -> Tracks:
    """Return tracks without the sources of the pieces with these IDs; see `detached`."""
    return _with_sources(tracks, dict.fromkeys(pieces, NO_SOURCE))


def attach_tracks(tracks: Tracks | bytes, sources: Mapping[str, Source]) -> Tracks:
    """Invert `detach_tracks`, whose result the driver may have passed on encoded."""
    return _with_sources(pickle.loads(tracks) if isinstance(tracks, bytes) else tracks, sources)


def _with_sources(tracks: Tracks, sources: Mapping[str, Source]) -> Tracks:
    return tracks.mapped(partial(stored.with_sources, sources=sources)) if sources else tracks


def _share_unchanged(sample: Sample, frame: Frame, fetched: Frame) -> Sample:
    """Refer to a frame's stored arrays wherever the stages kept them or only appended channels."""
    arrays: dict[str, Array] = dict(sample.arrays)
    for name, new in sample.arrays.items():
        if not stored.is_stored(frame.arrays.get(name)):
            continue
        old = fetched.arrays[name]
        if new.ndim and new.dtype == old.dtype and _same_bits(new[: len(old)], old):
            appended = [new[len(old) :].copy()] if len(new) > len(old) else []
            arrays[name] = stored.concatenate([frame.arrays[name], *appended])
    return replace(sample, arrays=arrays)


def _same_bits(first: Array, second: Array) -> bool:
    bits = f"u{first.itemsize}"
    return np.array_equal(first.view(bits), second.view(bits))
