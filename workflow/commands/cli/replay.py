"""`billow replay`: publish an archive or an openPMD series on an SST stream.

Readers receive the original data, units, attributes, boxes and hosts bit for bit. The stream also
ends the same way: it is aborted if the recorded producer was lost.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection
from functools import partial
from pathlib import Path

from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import ConfigError
from workflow.streams.files.series import detect_engine, series_exists
from workflow.streams.readers.copier import POLL_S, StreamCopier
from workflow.streams.writers.adios import AdiosWriter
from workflow.system.process.signals import StopRequests, exit_on_signal, stop_requests
from workflow.system.progress import Progress

NAP_S = 0.1  # interval between checks for a stop request
ENDINGS = {
    StreamState.ENDED: "ended",
    StreamState.PRODUCER_LOST: "aborted (the producer was lost during the recording)",
    None: "interrupted; the stream is closed",
}


class ReplayPacer:
    """Paces iterations as recorded, or at a fixed interval.

    It does not send a burst to catch up after waiting for slow readers.
    """

    def __init__(self, every_s: float | None) -> None:
        self._every_s = every_s
        self._due = -math.inf  # time.monotonic()
        self._before = math.nan  # when the last one was recorded

    def gap_s(self, written_s: float) -> float:
        """Return the seconds between the previous iteration and this one, or 0 if unknown."""
        before, self._before = self._before, written_s
        gap_s = written_s - before if self._every_s is None else self._every_s
        return max(gap_s, 0.0) if math.isfinite(gap_s) else 0.0

    def wait(self, written_s: float, stop: StopRequests) -> None:
        """Sleep until the iteration is due or a stop is requested."""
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
    """Publish a recording on an SST stream.

    Args:
        source: An archive or a file series.
        stream: Path of the contact file.
        every_s: Seconds between iterations; None uses the recorded pace.
        readers: Number of readers to wait for at the start.
        records: Records to copy; None copies all.
        plain: Print lines instead of live progress.
        interface: Network interface, required for readers on other machines.

    Returns:
        The final state of the recording, or None if interrupted.

    Raises:
        ConfigError: `readers` is negative or `source` does not exist.
    """
    route = {} if interface is None else {"NetworkInterface": interface}
    if readers < 0:
        raise ConfigError(f"--readers must be at least 0, not {readers}.")
    engine = detect_engine(source)
    if not series_exists(source, engine):
        raise ConfigError(f"No archive or file series was found at {source}. Check the path.")
    screen = Progress(plain=plain)
    reader = streams.open_reader(engine, source, name=source.name, deadline_s=0.0)
    screen.print(f"waiting for {readers} reader(s) of {stream}")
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
                    screen.print(
                        "the recording has no timestamps: sending as fast as readers allow"
                    )
                pace.wait(copy.written_s, stop)
                writer.put_layout(copy.layout)
                count += 1
                screen.turn(partial(_format_summary, copy.layout.iteration, count))
        ended = copies.state if copies.over else None
        with exit_on_signal():  # both calls block until readers drain the queue
            writer.break_off() if ended is StreamState.PRODUCER_LOST else writer.close()
    reader.close()
    screen.print(f"{ENDINGS[ended]} after {count} outputs")
    return ended


def _format_summary(iteration: int, count: int) -> str:
    return f"iteration {iteration} ({count})"
