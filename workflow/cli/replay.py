"""`billow replay`: an archive, or any openPMD series, put back on a stream.

    archive ──▶ the iteration as it stands ──at its old pace, or another──▶ SST ──▶ any reader

Readers get what those of the original got, bit for bit: data, units, attributes, boxes, hosts. And
the same end: a recording whose producer was lost breaks off.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection
from functools import partial
from pathlib import Path

from workflow import streams
from workflow.errors import ConfigError
from workflow.streams.adios.writer import AdiosWriter
from workflow.streams.copier import POLL_S, StreamCopier
from workflow.streams.series_files import detect_engine, series_exists
from workflow.types import StreamState
from workflow.utils.progress import Progress
from workflow.utils.signals import StopRequests, exit_on_signal, stop_requests

NAP_S = 0.1  # between two looks whether a stop is asked for
ENDINGS = {
    StreamState.ENDED: "ended",
    StreamState.PRODUCER_LOST: "broke off, as the recording does: its producer was lost",
    None: "interrupted; the stream is closed",
}


class ReplayPacer:
    """When the next iteration is due: as recorded, or every so many seconds.

    Time lost to slow readers is not made up for by a burst.
    """

    def __init__(self, every_s: float | None) -> None:
        self._every_s = every_s
        self._due = -math.inf  # time.monotonic()
        self._before = math.nan  # when the last one was recorded

    def gap_s(self, written_s: float) -> float:
        """Seconds between the iteration before and this one; 0 where nobody knows."""
        before, self._before = self._before, written_s
        gap_s = written_s - before if self._every_s is None else self._every_s
        return max(gap_s, 0.0) if math.isfinite(gap_s) else 0.0

    def wait(self, written_s: float, stop: StopRequests) -> None:
        """Sleep until an iteration is due, or a stop is asked for."""
        self._due = max(self._due + self.gap_s(written_s), time.monotonic())
        while not stop.asked and (left_s := self._due - time.monotonic()) > 0:
            time.sleep(min(left_s, NAP_S))


def replay(
    source: Path,
    stream: Path,
    *,
    every_s: float | None,
    readers: int,
    records: Collection[str] | None,
    plain: bool,
    interface: str | None = None,
) -> StreamState | None:
    """Put a recording on an SST stream; how it ended, None if a user ended it.

    Readers on other machines need the network `interface` that they share with this one.
    """
    route = {} if interface is None else {"NetworkInterface": interface}
    if readers < 0:
        raise ConfigError(f"--readers: wanted 0 or more, got {readers}.")
    engine = detect_engine(source)
    if not series_exists(source, engine):
        raise ConfigError(f"{source}: wanted an archive or a series of files, got nothing there.")
    screen = Progress(plain=plain)
    reader = streams.open_reader(engine, source, name=source.name, deadline_s=0.0)
    screen.say(f"waiting for {readers} reader(s) of {stream}")
    with stop_requests() as stop:
        with exit_on_signal():
            writer = AdiosWriter(
                "SST",
                stream,
                None,
                parameters={"RendezvousReaderCount": str(readers), **route},
                encoding="variable_based",
                waits_for_reader=True,
            )
        stop.then = writer.stop_waiting
        copies, pace, count = StreamCopier(reader, records=records), ReplayPacer(every_s), 0
        with screen:
            while not (stop.asked or copies.over):
                copy = copies.next()
                if copy is None:
                    time.sleep(POLL_S)
                    continue
                if not count and every_s is None and math.isnan(copy.written_s):
                    screen.say("it does not say when it was written: as fast as readers take it")
                pace.wait(copy.written_s, stop)
                writer.put_layout(copy.layout)
                count += 1
                screen.turn(partial(_format_summary, copy.layout.iteration, count))
        ended = copies.state if copies.over else None
        with exit_on_signal():  # both wait until readers have taken what is queued
            writer.break_off() if ended is StreamState.PRODUCER_LOST else writer.close()
    reader.close()
    screen.say(f"{ENDINGS[ended]} after {count} iterations")
    return ended


def _format_summary(iteration: int, count: int) -> str:
    return f"iteration {iteration} ({count})"
