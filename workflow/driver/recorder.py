"""`billow record`: a stream, or a series of files, kept as a zarr archive.

    stream ──one more reader──▶ iterations as they stand ──▶ archive ──▶ `billow replay`, a config

A simulation waits for the copy of an iteration, and not for the disk.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from workflow import streams
from workflow.streams.archive.writer import ArchiveWriter, drop_unsupported
from workflow.streams.copier import MISSING, POLL_S, StreamCopier
from workflow.streams.series_files import detect_engine
from workflow.types import StreamState
from workflow.utils.files import check_new_path
from workflow.utils.progress import Progress
from workflow.utils.signals import exit_on_signal, stop_requests

MIB = 2**20
ENDINGS = {
    StreamState.ENDED: "the stream ended",
    StreamState.PRODUCER_LOST: "the producer was lost, and the archive says so",
    None: "interrupted, and the archive is closed",
}


class Recorder:
    """Keeps what a reader gets in a new archive, which begins with the first iteration.

    live: an iteration is recorded when it comes, so that a replay can keep the pace.
    """

    def __init__(
        self, reader: Any, out: Path, *, live: bool, records: Collection[str] | None = None
    ) -> None:
        self._reader, self._out, self._live = reader, out, live
        self.copies = StreamCopier(reader, records=records)
        self._writer: ArchiveWriter | None = None
        self.first = -1  # iteration

    def turn(self) -> bool:
        """Keep the next iteration, if there is one. Raises StreamError if it cannot be written."""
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
        """Leave the stream; only if its producer was lost the archive has no end, either."""
        self._reader.close()
        if self._writer is not None:
            lost = self.copies.state is StreamState.PRODUCER_LOST
            self._writer.abandon() if lost else self._writer.close()

    def abandon(self) -> None:
        """Leave after an error: the archive has no end."""
        self._reader.close()
        if self._writer is not None:
            self._writer.abandon()

    def stats(self) -> Mapping[str, float]:
        """iterations, last_iteration, bytes, bytes_on_disk, and those of `MISSING`."""
        written = {} if self._writer is None else self._writer.stats()
        read = {**self._reader.stats(), "unreadable": self.copies.unreadable}
        return {
            **{n: written.get(n, 0) for n in ("iterations", "bytes", "bytes_on_disk")},
            "last_iteration": written.get("last_iteration", -1),
            **{name: read.get(name, 0) for name in MISSING},
        }


def record(
    source: Path, out: Path, *, records: Collection[str] | None, wait_s: float, plain: bool
) -> StreamState | None:
    """Record a stream to its end and say what came; how it ended, None if a user ended it."""
    check_new_path(out)
    engine = detect_engine(source, otherwise="sst")
    screen = Progress(plain=plain)
    screen.say(f"recording {source} ({engine}) into {out}; Ctrl-C ends it")
    with stop_requests() as stop:
        with exit_on_signal():
            reader = streams.open_reader(
                engine, source, name=source.name, deadline_s=wait_s, apart=engine == "sst"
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
    screen.say(f"{ENDINGS[ended]}: {_format_summary(recorder, began)}")
    return ended


def _format_summary(recorder: Recorder, began: float) -> str:
    """What has been recorded so far."""
    stats = recorder.stats()
    if not stats["iterations"]:
        return "no iteration yet, and no archive"
    size, took_s = stats["bytes"] / MIB, time.monotonic() - began
    words = [
        f"{stats['iterations']:.0f} iterations, {recorder.first} to {stats['last_iteration']:.0f}",
        f"{size:.1f} MiB, {stats['bytes_on_disk'] / MIB:.1f} on disk, {size / took_s:.1f} MiB/s",
        *(f"{stats[name]:.0f} {what}" for name, what in MISSING.items() if stats[name]),
    ]
    stalls = recorder.copies.state is StreamState.STALLED
    return "; ".join([*words, "nothing new comes"] if stalls else words)
