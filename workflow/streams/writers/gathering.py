"""Both ends of the helper process of a `billow.Writer`, which gathers small outputs into bursts.

The simulation hands over each output at once. The helper sleeps while they accumulate, until
`bursts.GATHER_S` after its last step. A signal wakes it earlier if the simulation has to wait.
If the simulation dies, the helper lives on until the readers have its outputs, or for `LINGER_S`.
"""

from __future__ import annotations

import math
import os
import signal
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.errors import StreamError
from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.bursts import Follower
from workflow.streams.openpmd.schema import AttributeSet, Layout
from workflow.streams.sst.contact import writer_note_path
from workflow.streams.writers.proxy import ProxyWriter, WriterReport, WriterService, WriterSetup
from workflow.system.process.channel import SharedMemoryChannel
from workflow.system.process.helper import HelperProcess
from workflow.system.process.parent_death import LINGER_S, linger_after_parent
from workflow.system.process.service import Call

if TYPE_CHECKING:
    from workflow.streams.writers.bursting import BurstWriter

IDLE_S = 0.5  # between looks for a run that has returned, while the simulation computes
HURRY = signal.SIGURG  # a hidden helper has it blocked, and any other process ignores it


class GatheringService(WriterService):
    """The `BurstWriter` in the helper process."""

    _writer: BurstWriter

    def __init__(self) -> None:
        self._gathered: list[Follower] = []
        self._length = 1  # of the next burst, at most
        self._published_at = -math.inf
        self._is_open = False

    def open(self, setup: WriterSetup) -> WriterReport:
        from workflow.streams.writers.bursting import BurstWriter  # only the helper loads ADIOS2

        _await_predecessor(setup.path)
        self._writer = BurstWriter(
            setup.path, parameters=setup.parameters, kept_bytes=setup.kept_bytes
        )
        self._is_open = True
        linger_after_parent()
        return self._report()

    def serve(self, channel: SharedMemoryChannel) -> None:
        while self._is_open and not channel.wait(IDLE_S):
            if self._writer.admit_while_idle():  # its run may need this stream to read another
                self._publish_rest()
        reply = self.execute(self._gather(channel))
        signal.sigtimedwait([HURRY], 0.0)  # a simulation that still waits sends another
        with suppress(ConnectionError):  # one that has died may have made further calls
            channel.send(reply)

    def _gather(self, channel: SharedMemoryChannel) -> Call:
        """Return the next call. That for a follower also gets the others that arrive in time."""
        call: Call = channel.receive()
        is_growing = call.method == "put_followers" and self._length > 1
        while is_growing:
            left_s = max(0.0, self._published_at + bursts.GATHER_S - time.monotonic())
            is_hurried = signal.sigtimedwait([HURRY], min(left_s, bursts.PAUSE_S)) is not None
            arrived = _arrived_followers(channel)
            call.arguments[0].extend(arrived)
            is_growing = bool(arrived) and left_s > bursts.PAUSE_S and not is_hurried
        return call

    def put_layout(self, layout: Layout, discarded: int) -> WriterReport:
        """Publish an output of a new form, after some that were discarded."""
        self._publish_gathered()
        self._writer.skip(discarded)
        self._writer.put_first(layout)
        self._length = 1
        return self._report()

    def put_followers(self, followers: list[Follower], discarded: int) -> WriterReport:
        """Publish outputs like the last one, after some that were discarded.

        If the run has left while they gathered, they wait for the simulation's next output. It
        sends that once the run is back, or no longer awaited.
        """
        self._publish_gathered()
        self._writer.skip(discarded)
        self._gathered = followers
        if len(followers) == 1 or self._writer.has_reader():
            self._publish_gathered()
        return replace(self._report(), calls=len(followers))

    def _publish_gathered(self) -> None:
        followers, self._gathered = self._gathered, []
        if not followers:
            return
        self._writer.put_followers(followers)
        before, self._published_at = self._published_at, time.monotonic()
        self._length = bursts.next_length(
            self._length,
            outputs=len(followers),
            period_s=self._published_at - before,
            output_bytes=followers[0].nbytes,
        )

    def _publish_rest(self) -> None:
        self._writer.publish_due()
        self._publish_gathered()

    def flush(self) -> WriterReport:
        """Publish all outputs, and wait until the readers have them or have left."""
        self._publish_rest()
        self._writer.flush()
        return self._report()

    def close(self) -> WriterReport:
        self._is_open = False
        self._publish_rest()
        return super().close()

    def break_off(self) -> WriterReport:
        self._is_open = False
        self._publish_rest()
        return super().break_off()

    def disconnect(self) -> None:
        """Let the readers take what a simulation has written before it died.

        Without readers the stream stays open, as closing would remove a successor's contact file.
        """
        if self._is_open and self._writer.is_connected():
            with suppress(StreamError):
                self.break_off()

    def _report(self) -> WriterReport:
        report = super()._report()
        in_transit = bool(self._gathered) or self._writer.has_outputs_in_transit()
        own = {"burst_length": self._length, "in_transit": float(in_transit)}
        return replace(report, stats={**report.stats, **own})


def _arrived_followers(channel: SharedMemoryChannel) -> list[Follower]:
    followers = []
    with suppress(EOFError):  # the next `receive` raises it again
        while channel.wait(0.0):
            followers += channel.receive().arguments[0]
    return followers


def _await_predecessor(path: Path | str) -> None:
    """Let the helper of a dead simulation finish, as that removes the stream's contact file."""
    status = writer_note_path(path)
    until = time.monotonic() + LINGER_S
    while status.has_process() and time.monotonic() < until:
        time.sleep(bursts.PAUSE_S)


class GatheringWriter(ProxyWriter):
    """A pipelined `ProxyWriter` whose helper is hidden from the simulation."""

    def __init__(self, setup: WriterSetup) -> None:
        self._static: AttributeSet | None = None  # the attributes of the last output
        self._is_gathering = False  # whether that was a follower
        super().__init__(setup, pipelined=True)

    def _start_helper(self) -> HelperProcess[GatheringService]:
        return HelperProcess(GatheringService, hidden=True)

    def has_room_for(self, layout: Layout) -> bool:
        """Return whether the helper is gathering a burst that this output can join."""
        if not self._is_known(layout) or self.is_idle():
            return False
        return self._unanswered < self._burst_length and bool(self.stats()["has_reader"])

    def put_layout(self, layout: Layout, *, discarded: int) -> None:
        """Hand an output to a helper that is idle or has room for it."""
        if not self._is_known(layout):
            self._is_gathering = False
            self._call(GatheringService.put_layout, replace(layout, static=None), discarded)
            self._static = layout.static
            return
        self._is_gathering = True
        followers = [Follower.of(layout)]
        self._start_call(self._prepare_call(GatheringService.put_followers, followers, discarded))
        if self._unanswered == self._burst_length > 1:
            self.hurry()

    def hurry(self) -> None:
        """Have the helper publish the outputs that it has, without waiting for more."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, HURRY)

    def start_flushing(self) -> None:
        """Begin `GatheringService.flush`."""
        self._call(GatheringService.flush)

    def start_ending(self, *, is_complete: bool) -> None:
        """Begin `close` or `break_off`. Call `abandon` once the helper is idle."""
        self._call(WriterService.close if is_complete else WriterService.break_off)

    def leave(self) -> None:
        """Return at once, and let the helper end the stream as it does if this process dies."""
        self._closed = True
        self._helper.leave()

    def abandon(self) -> None:
        """Kill the helper, unless `leave` has left the end to it."""
        if not self._closed:
            super().abandon()

    def _give_up_channel(self) -> None:
        """Unlike a kill, this lets the readers take the outputs before the broken message."""
        self.leave()

    @property
    def _burst_length(self) -> float:
        return self.stats()["burst_length"] if self._is_gathering else 1

    def _is_known(self, layout: Layout) -> bool:
        return layout.static is not None and layout.static is self._static
