"""The transform actor of an ensemble, which reads or computes some of the members.

It holds each output until the driver has given it a place in the merged stream. Only descriptions
and the resulting samples leave the actor.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any

from workflow.data.arrays.stored import LARGE_BYTES
from workflow.data.protocols import Transform
from workflow.data.tiles import Tiles, tiled
from workflow.errors import BillowError
from workflow.ingest import chain as chains
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.ingest.ensemble.feeds import Feed, Output
from workflow.ingest.ensemble.idle_helpers import close_idle_helpers
from workflow.ingest.ensemble.producer_feed import ProducerFeed
from workflow.ingest.messages import (
    FeedUpdate,
    HeldOutput,
    IterationInfo,
    MemberRequest,
    MemberResult,
    OutputId,
    OutputRequest,
)
from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.layout_opener import LayoutOpener
from workflow.streams.openpmd.step import take_warnings
from workflow.streams.sst.contact import Contact
from workflow.streams.status import OVER

POLL_S = 0.002  # between polls of feeds that have no output
QUICK_S = 0.05  # samples wait for further outputs only as long as those take less than this


@dataclass
class _OpenFeed:
    feed: Feed
    open_layout: LayoutOpener
    count: int = 0  # outputs so far
    size_bytes: int = 0  # of the last one


class MemberActor:
    """Reads the feeds that the driver opens in it, and transforms their outputs on request.

    Args:
        queue: Number of outputs to hold of each feed. A burst may exceed it.
        chain: The transforms, in order.
        tiles: Number of tiles per axis, to use instead of the members' boxes.
        **arguments: See `TransformActor`.
    """

    def __init__(
        self, *, queue: int, chain: Sequence[Transform], tiles: Tiles | None, **arguments: Any
    ) -> None:
        self._queue = queue
        self._chain = chain
        self._tiles = tiles
        self._stream = ""
        self._transform_actor = TransformActor(
            make_reader=None, chain=chain, tiles=tiles, **arguments
        )
        self._feeds: dict[int, _OpenFeed] = {}
        self._held: dict[OutputId, Iteration] = {}
        self._slow = False  # whether the last output took longer than QUICK_S

    def open(self, stream: str, contact: Contact) -> None:
        """Set the name of the merged stream."""
        self._stream = stream

    def exchange(self, request: MemberRequest, wait_s: float) -> MemberResult | tuple[Any, ...]:
        """Carry out a request, and poll the feeds.

        Args:
            request: The outputs to transform or discard, and the feeds to close or open.
            wait_s: How long to wait for an output if the request is empty.

        Returns:
            A `MemberResult`. If outputs were transformed, it is followed by the payloads of
            `TransformActor.transform` for each.
        """
        transformed = []
        payloads = []
        for output in request.transforms:
            first, *rest = self._transform(output)
            transformed.append(first)
            payloads += rest
        for output_id in request.discards:
            self._held.pop(output_id, None)
        for number in request.closes:
            self._close(number)
            self._held = {key: held for key, held in self._held.items() if key.feed != number}
        updates: dict[int, FeedUpdate] = {}
        for number, make in request.opens.items():
            try:
                self._feeds[number] = _OpenFeed(make(), LayoutOpener(self._stream))
            except BillowError as e:
                updates[number] = FeedUpdate(failure=str(e))
        began = time.monotonic()
        if not (transformed and self._slow):
            updates |= self._poll(0.0 if request else wait_s)
        result = MemberResult(
            transformed=transformed,
            feeds=updates,
            warnings=take_warnings(),
            polled_s=time.monotonic() - began,
        )
        return (result, *payloads) if transformed else result

    def close(self) -> None:
        """Close all feeds."""
        self.close_producers()
        close_idle_helpers()
        self._held.clear()

    def close_producers(self) -> None:
        """See `workflow.runtime.executor.HoldsProducers`."""
        for number in list(self._feeds):
            self._close(number)

    def _close(self, number: int) -> None:
        if number in self._feeds:
            self._feeds.pop(number).feed.close()

    def _transform(self, output: OutputRequest) -> tuple[Any, ...]:
        """Label a held output as an iteration of the merged stream, and transform it."""
        arrival = self._held.pop(output.id)
        arrival.iteration = output.transform.iteration
        arrival.member = output.member
        arrival.parameters = output.parameters
        self._transform_actor.cursor.hold(self._stream, arrival)
        return self._transform_actor.transform(output.transform)

    def _poll(self, wait_s: float) -> dict[int, FeedUpdate]:
        """Poll the feeds that have room, until one has an output or ends, or for `wait_s`."""
        updates: dict[int, FeedUpdate] = {}
        until = time.monotonic() + wait_s
        while True:
            for number in list(self._feeds):
                if self._has_room(number):
                    updates[number] = self._fill(number)
            found = any(update.outputs for update in updates.values())
            ended = not updates.keys() <= self._feeds.keys()
            if found or ended or not updates or time.monotonic() >= until:
                return updates
            time.sleep(POLL_S)

    def _has_room(self, number: int) -> bool:
        return sum(output.feed == number for output in self._held) < self._queue

    def _fill(self, number: int) -> FeedUpdate:
        """Read a feed's outputs while they come quickly, and close it after the last."""
        update = FeedUpdate()
        opened = self._feeds[number]
        feed = opened.feed
        state = feed.global_state if isinstance(feed, ProducerFeed) else None
        try:
            with state.active() if state else nullcontext():
                in_burst = False
                while in_burst or self._has_room(number):
                    began = time.monotonic()
                    output = feed.poll()
                    if output is None:
                        update.state = feed.state()
                        break
                    update.outputs.append(self._hold(number, output))
                    self._slow = time.monotonic() - began > QUICK_S
                    if self._slow:
                        break
                    is_small = opened.size_bytes < LARGE_BYTES  # others need a call each anyway
                    in_burst = is_small and len(update.outputs) < bursts.longest(opened.size_bytes)
        except BillowError as e:
            update.failure = str(e)
        if update.failure or update.state in OVER:
            self._close(number)
        return update

    def _hold(self, number: int, output: Output) -> Output:
        """Keep an output's values, and return its description."""
        feed = self._feeds[number]
        output_id = OutputId(number, feed.count)
        feed.count += 1
        written = feed.open_layout(output.content)
        feed.size_bytes = written.size()
        self._held[output_id] = written
        arrival = tiled(written, self._tiles)
        records = arrival.offers()
        info = IterationInfo(
            number=output.iteration,
            time_s=arrival.time_s,
            boxes=arrival.boxes,
            records=records,
            size_bytes=feed.size_bytes,
            usable=not chains.missing_records(self._chain, records),
        )
        held = HeldOutput(id=output_id, written_boxes=len(written.boxes), info=info)
        return replace(output, content=held)
