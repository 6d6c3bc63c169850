"""Overhead of writing the journal, and the time to load it.

python -m benchmarks.pipeline.journal [--seconds S] [--events N]        (or `billow bench journal`)

Events are emitted at 1,000 per second, first in bursts of ten, as by a busy driver, then singly.
Other work in between leaves the caches cold. Overhead is CPU time divided by wall time, for the
emitting thread (which delays the run; the cost of empty calls is subtracted) and for the writer
thread. The last row covers rereading the events in the same process for the terminal display.

The load test reads N events, three quarters of them losses with their terms, with
`billow.load_run`. Its baseline calls `json.loads` on each line and builds one array per field.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, TextIO

import numpy as np

from benchmarks.common.rows import row, show, timed
from billow import load_run
from workflow.monitor.terminal import LiveView
from workflow.state.journal import FOLDER, HOLD_S, THREAD, Event, Journal, encode
from workflow.state.journal_reader import JournalTail

RATE = 1000  # events per second
BY_HAND = 1_000_000  # events that the other way is tried on; with ten times as many memory ends
BLOCK = 20_000  # distinct events; a longer journal repeats them


def run(*, quick: bool, seconds: float = 10.0, events: int = 1_000_000) -> list[dict[str, Any]]:
    """Measure both, and print the table."""
    seconds, events = (2.0, 100_000) if quick else (seconds, events)
    with tempfile.TemporaryDirectory(prefix="billow-journal-") as place:
        rows = []
        for burst in (10, 1):
            ours, apart, theirs = written(Path(place), seconds, burst)
            peer = ("json.dumps, flush", theirs)
            rows += [
                row(f"emit events, {burst} at a time", "% of time", ours, *peer),
                row("write events (background thread)", "% of time", apart),
            ]
        rows += [*followed(Path(place) / f"{FOLDER}-10", seconds), *loads(Path(place), events)]
    show(f"the journal at {RATE:,} events per second", rows, 2)
    return rows


def written(place: Path, seconds: float, burst: int) -> tuple[float, float, float]:
    """Shares of a run's time: to say events, to write them, and to do both by hand. [%]"""
    events = [{k: v for k, v in e.items() if k != "source"} for e in made(int(seconds * RATE))]
    inside_s = [0.0, 0.0, 0.0]
    other_work = np.random.default_rng(0).random(300_000)  # 2.4 MB
    began = time.perf_counter()
    folder = place / f"{FOLDER}-{burst}"
    with (
        Journal(folder / "run.jsonl", "run", hold_s=HOLD_S) as journal,
        (place / f"by-hand-{burst}").open("w") as by_hand,
    ):
        writer = [t.ident for t in threading.enumerate() if t.name == THREAD][-1]
        for first in range(0, len(events), burst):
            while time.perf_counter() < began + first / RATE:
                sorted(map(str, other_work[:100] + other_work.sum()))
            some = events[first : first + burst]
            ways = [
                partial(_say, journal.write, some),
                partial(_write_by_hand, by_hand, some),
                partial(_say, _nothing, some),
            ]
            for turn in range(3):  # who is first finds caches cold
                i = (first // burst + turn) % 3
                asked = time.thread_time()
                ways[i]()
                inside_s[i] += time.thread_time() - asked
        apart_s = time.clock_gettime(time.pthread_getcpuclockid(writer or 0))
    lasted_s = time.perf_counter() - began
    ours_s, theirs_s, nothing_s = inside_s
    ours, theirs = (100 * (t - nothing_s) / lasted_s for t in (ours_s, theirs_s))
    return ours, 100 * apart_s / lasted_s, theirs


def _say(write: Callable[..., None], events: list[Event]) -> None:
    for event in events:
        write(**event)


def _nothing(event: str, **fields: Any) -> None:
    """What the calls cost by themselves."""


def _write_by_hand(file: TextIO, events: list[Event]) -> None:
    for event in events:
        file.write(json.dumps({**event, "t": time.time(), "source": "run"}) + "\n")
        file.flush()


def followed(folder: Path, seconds: float) -> Iterator[dict[str, Any]]:
    """Share of the time that a terminal view takes for what was written. [%]"""
    began = time.thread_time()
    new, view = JournalTail(folder).new(), LiveView(folder)
    view.take(new)
    shown = time.thread_time()
    yield row("reread for the terminal display", "% of time", 100 * (shown - began) / seconds)


def loads(folder: Path, events: int) -> list[dict[str, Any]]:
    """Time to load a journal of so many events."""
    file = folder / FOLDER / "run.jsonl"
    file.parent.mkdir()
    block = [encode(event) for event in made(min(BLOCK, events))]
    with file.open("wb") as lines:
        for first in range(0, events, len(block)):
            lines.writelines(block[: events - first])
    size = file.stat().st_size / 1e6
    ours_s = timed(lambda: dict(load_run(folder).tables))
    few = min(events, BY_HAND)
    by_hand_s = timed(lambda: _by_hand(file, few))
    return [
        row(f"load {events:,} events, {size:,.0f} MB", "s", ours_s),
        row("per event", "us", 1e6 * ours_s / events, "json.loads per line", 1e6 * by_hand_s / few),
    ]


def made(events: int) -> Iterator[Event]:
    """Events as a run with two learners writes them."""
    numbers = np.random.default_rng(0).random((BLOCK, 4)).tolist()
    for n in range(events):
        total, distance, kl, busy_s = numbers[n % BLOCK]
        about = {"t": 1.8e9 + n / RATE, "source": "run", "step": n // 4}
        if n % 4 == 3:
            yield {**about, "event": "weights/digest", "learner": "learner-0", "value": f"{n:032x}"}
            continue
        terms = {"total": total, "distance": distance, "kl": kl}
        yield {
            **about,
            "event": "learner/loss",
            "learner": f"learner-{n % 2}",
            "part": n % 2,
            "value": total,
            "terms": terms,
            "busy_s": busy_s,
        }


def _by_hand(file: Path, events: int) -> dict[tuple[str, str], np.ndarray]:
    """The same columns, but for the terms."""
    columns: dict[tuple[str, str], list[Any]] = defaultdict(list)
    with file.open("rb") as lines:
        for line in islice(lines, events):
            event = json.loads(line)
            for name, value in event.items():
                columns[event["event"], name].append(value)
    return {name: np.array(values) for name, values in columns.items()}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Measure journal overhead and load time.")
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="seconds of writing (default: 10)"
    )
    parser.add_argument(
        "--events", type=int, default=1_000_000, help="events to load (default: 1000000)"
    )
    options = parser.parse_args()
    run(quick=False, seconds=options.seconds, events=options.events)
