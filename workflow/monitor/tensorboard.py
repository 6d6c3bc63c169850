"""Export journal events as TensorBoard scalars and images. Requires the `tensorboard` extra.

Each learner, shard or other source has its own directory, because TensorBoard draws one curve per
directory and stops updating if two processes write to the same one. The journal holds all exported
values, so an error only disables the export and the run continues.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import socket
import struct
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path

import google_crc32c

from workflow.monitor.run_stats import step_of
from workflow.state import images
from workflow.state.journal import Event, number
from workflow.utils.install import install_command

log = logging.getLogger(__name__)

FOLDER = "tensorboard"  # in the run folder
COUNTERS = "counters.json"  # in FOLDER
FLUSH_S = 2.0
SIDE_FIELDS = ("norm", "busy_s", "wait_s", "blocked_s", "bytes")  # exported in addition to `value`
_WALL_TIME = struct.Struct("<Bd")  # the first field of an event


class ScalarFile:
    """One event file. Scalars are buffered until `flush`.

    The driver exports every step, so the protocol buffers and their TFRecord frames are encoded
    here, which is several times faster than TensorBoard's writer.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        name = f"events.out.tfevents.{time.time_ns()}.{socket.gethostname()}.{os.getpid()}"
        self._path = folder / name
        self._events = [_WALL_TIME.pack(0x09, time.time()) + _field(3, b"brain.Event:2")]
        self._path.touch()

    def add(self, numbers: Iterable[tuple[str, float]], *, step: int, t: float) -> None:
        """Add (tag, value) pairs for one step at Unix time `t`."""
        summary = b"".join([_scalar(tag) + _float32(value) for tag, value in numbers])
        self._add_summary(summary, step, t)

    def add_image(self, tag: str, png: bytes, *, step: int, t: float) -> None:
        """Add the content of a PNG file."""
        value = _field(1, tag.encode(errors="replace")) + _field(4, _field(4, png))
        self._add_summary(_field(1, value), step, t)

    def _add_summary(self, summary: bytes, step: int, t: float) -> None:
        head = _WALL_TIME.pack(0x09, t) + b"\x10" + _varint(step % 2**64)
        self._events.append(head + _field(5, summary))

    def flush(self) -> None:
        """Append the buffered events to the file. Raises OSError if that fails."""
        events, self._events = self._events, []
        if events:
            with self._path.open("ab") as file:
                file.write(b"".join([_length(len(e)) + e + _checksum(e) for e in events]))


def _varint(number: int) -> bytes:
    if number < 128:
        return bytes((number,))
    return bytes((number & 127 | 128,)) + _varint(number >> 7)


def _field(number: int, content: bytes) -> bytes:
    return bytes((number << 3 | 2,)) + _varint(len(content)) + content


@lru_cache(maxsize=4096)
def _scalar(tag: str) -> bytes:
    """Return a Summary.Value without its last four bytes, which are the number."""
    metadata = _field(1, _field(1, b"scalars")) + b"\x20\x01"  # plug-in, and DATA_CLASS_SCALAR
    tensor = b"\x08\x01" + _field(2, b"") + _field(5, bytes(4))  # DT_FLOAT, no axes, the number
    value = _field(1, tag.encode(errors="replace")) + _field(9, metadata) + _field(8, tensor)
    return _field(1, value)[:-4]


def _float32(value: float) -> bytes:
    try:
        return struct.pack("<f", value)
    except OverflowError:
        return struct.pack("<f", value * math.inf)


@lru_cache(maxsize=1024)
def _length(size: int) -> bytes:
    length = size.to_bytes(8, "little")
    return length + _checksum(length)


def _checksum(data: bytes) -> bytes:
    crc = int(google_crc32c.value(data))
    return (((crc >> 15 | crc << 17) + 0xA282EAD8) % 2**32).to_bytes(4, "little")


class TensorBoardExporter:
    """Writes the numbers of events as scalars. Feed it events in order of time."""

    def __init__(self, folder: Path) -> None:
        self._folder = Path(folder) / FOLDER
        self._files: dict[str, ScalarFile] = {}
        self._steps = _read_counters(self._folder / COUNTERS)  # for events without a step
        self._flushed = time.monotonic()
        self._off = False

    def feed(self, event: Event) -> None:
        """Export the numeric fields of an event, if it has any."""
        if self._off:
            return
        numbers = list(scalars(event))
        try:
            name = writer_name(event)
            is_image = event["event"] == images.EVENT
            if (numbers or is_image) and name not in self._files:
                self._files[name] = ScalarFile(self._folder / name)
            if is_image:
                self._add_image(self._files[name], event)
            for step, some in self._by_step(event, name, numbers) if numbers else ():
                self._files[name].add(some, step=step, t=event["t"])
            if time.monotonic() - self._flushed > FLUSH_S:
                self.flush()
        except Exception as e:  # a full disk, or a broken TensorBoard installation
            self._off = True
            log.error(
                "%s: TensorBoard export is disabled: %s. The journal still has all values.",
                self._folder,
                e,
            )

    def flush(self) -> None:
        """Write all buffered events to disk."""
        self._flushed = time.monotonic()
        for file in self._files.values():
            file.flush()

    def save_counters(self) -> None:
        """Let a resumed run number its events on; TensorBoard hides those that it repeats."""
        rows = [[*key, count] for key, count in self._steps.items()]
        with suppress(OSError):
            (self._folder / COUNTERS).unlink(missing_ok=True)
            (self._folder / COUNTERS).write_text(json.dumps(rows))

    def close(self) -> None:
        """Flush and release the event files, logging any write error."""
        try:
            self.flush()
        except OSError as e:
            log.error("%s: cannot write the last TensorBoard events: %s", self._folder, e)
        self._files.clear()

    def _add_image(self, file: ScalarFile, event: Event) -> None:
        path = images.find_image(self._folder.parent, event.get("file"))
        if path is not None:
            tag = f"{images.EVENT}/{event.get('name')}"
            file.add_image(tag, path.read_bytes(), step=step_of(event) or 0, t=event["t"])

    def _by_step(
        self, event: Event, name: str, numbers: list[tuple[str, float]]
    ) -> Iterator[tuple[int, list[tuple[str, float]]]]:
        """Yield (step, scalars), using a counter per tag if the event has no step."""
        step = step_of(event)
        if step is not None:
            yield step, numbers
            return
        for tag, value in numbers:
            self._steps[name, tag] += 1
            yield self._steps[name, tag] - 1, [(tag, value)]


def _read_counters(file: Path) -> Counter[tuple[str, str]]:
    try:
        return Counter({(name, tag): int(n) for name, tag, n in json.loads(file.read_bytes())})
    except (OSError, ValueError, TypeError):
        return Counter()


def make_exporter(folder: Path) -> TensorBoardExporter | None:
    """Return an exporter, or log a hint and return None if TensorBoard is not installed."""
    if find_spec("tensorboard") is None:
        log.info("For TensorBoard curves, run: %s", install_command("tensorboard"))
        return None
    return TensorBoardExporter(folder)


def scalars(event: Event) -> Iterator[tuple[str, float]]:
    """Yield (tag, number) for an event's value, terms and `SIDE_FIELDS`."""
    name = event["event"]
    value = number(event.get("value"))
    if value is not None:
        yield name, value
    terms = event.get("terms")
    if isinstance(terms, dict):
        for term, part in terms.items():
            value = number(part)
            if value is not None:
                yield f"{name}/{term}", value
    area = name.partition("/")[0]
    for field in SIDE_FIELDS:
        if field in event and (value := number(event[field])) is not None:
            yield f"{area}/{field}", value


def writer_name(event: Event) -> str:
    """Return a safe directory name for an event's curves."""
    who = event.get("learner") or event.get("node")
    if who is None and number(event.get("part")) is not None:
        who = f"part-{event['part']}"
    return _plain(str(who or event["source"])[:1000])


@lru_cache(maxsize=1024)
def _plain(name: str) -> str:
    plain = re.sub(r"[^A-Za-z0-9_.-]+", "_", name)[:80]
    return plain if plain.strip(".") else "unnamed"
