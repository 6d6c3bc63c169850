"""Read a member's live stream in a helper process, as a dying writer can crash or hang its reader.

The helper reads ahead, and sends all small outputs that have arrived, such as a burst. After a
stream has ended cleanly it serves the next member, which saves starting a process.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from workflow.data.types import StreamState
from workflow.errors import BillowError, NodeLost, OtherGeneration, StreamTimeout
from workflow.ingest.ensemble.feeds import Output, StreamFeed
from workflow.ingest.ensemble.idle_helpers import keep_idle_helper, take_idle_helper
from workflow.streams.adios import guard
from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.step import UNFORWARDED, take_warnings
from workflow.streams.sst.contact import GRACE_S, explain_hang
from workflow.streams.sst.generations import Generation
from workflow.streams.status import OVER
from workflow.system.backoff import Backoff
from workflow.system.process.channel import SharedMemoryChannel
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.process.service import Service

COPY_BELOW_BYTES = 2**20  # of a reply, which then need not keep the helper's buffer in use
START_S = 600.0  # for the imports of a helper, which a parallel file system can delay
FIRST_PAUSE_S = 1e-3  # between polls of the stream


@dataclass
class Outputs:
    """A reply of the helper. `state` and `error` apply after the outputs."""

    outputs: list[Output] = field(default_factory=list)
    state: StreamState = StreamState.RUNNING
    error: BillowError | None = None
    warnings: Sequence[str] = ()


class FeedService(Service):
    """Reads one stream at a time."""

    def open(self, path: Path, options: Mapping[str, Any]) -> Outputs:
        guard.declare_helper()
        self._feed = StreamFeed("sst", path, **options)
        return Outputs()

    def read(self) -> Outputs:
        """Wait for the next outputs, or for the end of the stream."""
        reply = Outputs()
        try:
            self._fill(reply)
        except BillowError as e:
            reply.error = self.explain(e)
        if reply.state in OVER:
            self._feed.close()
        reply.warnings = take_warnings()
        return reply

    def _fill(self, reply: Outputs) -> None:
        backoff = Backoff(FIRST_PAUSE_S)
        length = 1
        while len(reply.outputs) < length:
            output = self._feed.poll()
            if output is not None:
                reply.outputs.append(output)
                length = bursts.longest(output.content.nbytes)
            elif self._feed.state() in OVER:
                reply.state = self._feed.state()
                return
            elif reply.outputs:
                return
            else:
                time.sleep(backoff.next_s())

    def serve(self, channel: SharedMemoryChannel) -> None:
        call = channel.receive()
        channel.deliver(channel.prepare_result(lambda: self.execute(call)))


class LiveFeed:
    """A `Feed` that never waits for its stream. The options are those of `streams.open_reader`."""

    pid: int | None = None

    def __init__(self, path: Path, *, deadline_s: float, **options: Any) -> None:
        self.empty_at = 0.0
        self._outputs: deque[Output] = deque()
        self._reply: Outputs | None = None  # the latest
        self._deadline_s = deadline_s
        self._source = path, {**options, "deadline_s": deadline_s}
        self._generation = Generation()
        self._open(take_idle_helper(FeedService))

    def _open(self, idle: HelperProcess[FeedService] | None) -> None:
        """Return at once, so that the helpers of all members start side by side."""
        self._starting = idle is None
        self._helper: HelperProcess[FeedService] | None = idle or HelperProcess(
            FeedService,
            environment=self._generation.environment(),
            copy_below_bytes=COPY_BELOW_BYTES,
            wait=False,
        )
        self._began = time.monotonic()
        self._helper.submit(FeedService.open, *self._source)

    def poll(self) -> Output | None:
        now = time.monotonic()
        if not self._outputs and self._helper is not None and self._helper.wait(0.0):
            self._receive(self._helper)
        if self._outputs:
            return self._outputs.popleft()
        if self._starting:
            if now - self._began > START_S:
                raise NodeLost(f"the stream's reader process did not start within {START_S:g} s")
        elif self._reply is None:
            if now - self._began > self._deadline_s + GRACE_S:
                raise StreamTimeout(explain_hang(self._deadline_s))
        elif self._reply.error is not None:
            raise self._reply.error
        else:
            self.empty_at = now
        return None

    def _receive(self, helper: HelperProcess[FeedService]) -> None:
        try:
            reply: Outputs = helper.result()
        except HelperLost as e:
            raise NodeLost(f"the stream's reader process has exited ({e})") from None
        except OtherGeneration:
            self.close()
            if not self._generation.switch():
                raise
            self._open(None)
            return
        if self._starting:  # that was its id; slow imports must not count against the stream
            self._starting = False
            self._began = time.monotonic()
            return
        UNFORWARDED.extend(reply.warnings)
        self._outputs += reply.outputs
        reply.outputs.clear()  # they must not keep the helper's buffer in use
        self._reply = reply
        if reply.state is StreamState.ENDED:
            self._helper = None
            keep_idle_helper(FeedService, helper)
        elif reply.state in OVER or reply.error is not None:
            self.close()
        else:
            helper.submit(FeedService.read)

    def state(self) -> StreamState:
        return StreamState.RUNNING if self._outputs or self._reply is None else self._reply.state

    def close(self) -> None:
        if self._helper is not None:
            self._helper.close()
            self._helper = None
