"""The released export of all journal events to TensorBoard, with a directory for each source."""

from __future__ import annotations

import logging
import re
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path

from workflow.loggers.tensorboard import FOLDER, EventFile
from workflow.monitor.run_stats import step_of
from workflow.state import images
from workflow.state.journal import Event, number
from workflow.utils.install import install_command

log = logging.getLogger(__name__)

FLUSH_S = 2.0
SIDE_FIELDS = ("norm", "busy_s", "wait_s", "blocked_s", "bytes")  # exported in addition to `value`


class ScalarFile(EventFile):
    """One event file. Scalars are buffered until `flush`."""

    def add(self, numbers: Iterable[tuple[str, float]], *, step: int, t: float) -> None:
        """Add (tag, value) pairs for one step at Unix time `t`."""
        metadata = {"plugin_data": {"plugin_name": "scalars"}, "data_class": "DATA_CLASS_SCALAR"}
        values = [
            {"tag": tag, "metadata": metadata, "tensor": {"dtype": "DT_FLOAT", "float_val": [y]}}
            for tag, y in numbers
        ]
        self.add_summary(values, step=step, t=t)


class TensorBoardExporter:
    """Writes the numbers of events as scalars. Feed it events in order of time."""

    def __init__(self, folder: Path) -> None:
        self._folder = Path(folder) / FOLDER
        self._files: dict[str, ScalarFile] = {}
        self._steps = Counter[tuple[str, str]]()  # for events without a step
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
