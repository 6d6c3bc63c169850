"""`billow record`: save a stream or file series as a Zarr archive.

The recorder is an additional reader that stores iterations unchanged. The archive can be used with
`billow replay` or as the source of a run. The simulation waits only while an iteration is copied,
not while it is written to disk.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from workflow import streams
from workflow.data.types import StreamState
from workflow.streams.files.queue import unfinished_reason
from workflow.streams.files.series import detect_engine
from workflow.streams.readers.copier import MISSING, POLL_S, StreamCopier
from workflow.streams.writers.archive import ArchiveWriter, drop_unsupported
from workflow.system.files import check_new_path
from workflow.system.process.signals import exit_on_signal, stop_requests
from workflow.system.progress import Progress

MIB = 2**20
ENDINGS = {
    StreamState.ENDED: "the stream ended",
    StreamState.PRODUCER_LOST: "the producer was lost; the archive is marked incomplete",
    None: "interrupted; the archive was closed",
}


class Recorder:
    """Copies a stream into a new archive, which is created at the first iteration.

    Args:
        reader: An open stream reader.
        out: Path of the archive.
        live: Timestamp iterations on arrival, so that a replay can reproduce the pace.
        records: Records to save, or None for all.
    """

    def __init__(
        self, reader: Any, out: Path, *, live: bool, records: Collection[str] | None = None
    ) -> None:
        self._reader = reader
        self._out = out
        self._live = live
        self.copies = StreamCopier(reader, records=records)
        self._writer: ArchiveWriter | None = None
        self.first = -1  # number of the first iteration

    def turn(self) -> bool:
        """Record the next iteration, and return whether there was one.

        Raises:
            StreamError: The iteration cannot be written.
        """
        copy = self.copies.next()
        if copy is None:
            return False
        layout = copy.layout
        if self._writer is None:
            self._writer = ArchiveWriter(self._out, None, parameters={})
            self.first = layout.iteration
        for name, why in drop_unsupported(layout).items():
            self.copies.notice(name, f"{name} is not recorded: {why}", layout.iteration)
        self._writer.put_layout(layout, written_s=None if self._live else copy.written_s)
        return True

    def close(self) -> None:
        """Close the stream and the archive, which stays incomplete if the producer was lost."""
        self._reader.close()
        if self._writer is not None:
            lost = self.copies.state is StreamState.PRODUCER_LOST
            if lost:
                self._writer.abandon()
            else:
                self._writer.close()

    def abandon(self) -> None:
        """Disconnect after an error, leaving the archive incomplete."""
        self._reader.close()
        if self._writer is not None:
            self._writer.abandon()

    def stats(self) -> Mapping[str, float]:
        """Return iterations, last_iteration, bytes, bytes_on_disk and the `MISSING` counters."""
        written = {} if self._writer is None else self._writer.stats()
        read = {**self._reader.stats(), "unreadable": self.copies.unreadable}
        return {
            **{n: written.get(n, 0) for n in ("iterations", "bytes", "bytes_on_disk")},
            "last_iteration": written.get("last_iteration", -1),
            **{name: read.get(name, 0) for name in MISSING},
        }


def record(
    source: Path,
    out: Path,
    *,
    records: Collection[str] | None,
    wait_s: float,
    plain: bool,
    idle_s: float | None = None,
) -> StreamState | None:
    """Record a stream until it ends, printing progress.

    Args:
        source: Path of the stream or file series.
        out: Path of the new archive.
        records: Records to save, or None for all.
        wait_s: Timeout for opening the stream, in seconds.
        plain: Print progress as plain lines.
        idle_s: Follow a growing series of files until it is unchanged for this many seconds.

    Returns:
        The final state of the stream, or None if the user interrupted the recording.
    """
    check_new_path(out)
    engine = detect_engine(source, otherwise="sst")
    screen = Progress(plain=plain)
    screen.print(f"recording {source} ({engine}) into {out}; press Ctrl-C to stop")
    with stop_requests() as stop:
        with exit_on_signal():
            reader = streams.open_reader(
                engine,
                source,
                name=source.name,
                deadline_s=wait_s,
                apart=engine == "sst",
                admission="unlimited",
                idle_s=idle_s,
            )
        recorder = Recorder(reader, out, live=engine == "sst", records=records)
        began = time.monotonic()
        try:
            with screen:
                while not (stop.asked or recorder.copies.over):
                    if not recorder.turn():
                        time.sleep(POLL_S)
                    screen.turn(lambda: _format_summary(recorder, began))
        except BaseException:
            recorder.abandon()
            raise
        recorder.close()
    ended = recorder.copies.state if recorder.copies.over else None
    screen.print(f"{ENDINGS[ended]}: {_format_summary(recorder, began)}")
    if idle_s is None and (why := unfinished_reason(source, engine)):
        screen.print(f"{source} looks unfinished: {why}. Later output is not in the archive.")
    return ended


def _format_summary(recorder: Recorder, began: float) -> str:
    """Describe what has been recorded so far."""
    stats = recorder.stats()
    if not stats["iterations"]:
        return "no outputs received, no archive created"
    size = stats["bytes"] / MIB
    took_s = time.monotonic() - began
    parts = [
        f"{stats['iterations']:.0f} outputs, {recorder.first} to {stats['last_iteration']:.0f}",
        f"{size:.1f} MiB, {stats['bytes_on_disk'] / MIB:.1f} on disk, {size / took_s:.1f} MiB/s",
        *(f"{stats[name]:.0f} {what}" for name, what in MISSING.items() if stats[name]),
    ]
    if recorder.copies.state is StreamState.STALLED:
        parts.append("the stream is stalled")
    return "; ".join(parts)
