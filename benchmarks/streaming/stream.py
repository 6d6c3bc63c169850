"""Streaming cost from the producer process to a sample in replay, compared with three baselines.

A `billow run` without training alternates with a bare ADIOS2 loop over SST (the upper bound), an
openPMD-api loader on the same stream, and a BP5 file that is written completely and then read. All
read the same records (benchmarks/streaming/stream_case.py) in real processes
(benchmarks/streaming/stream_baselines.py). Step time is fitted as bytes / rate + overhead. Results
are medians over rounds; ratios are baseline time / Billow time.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.processes import ROOT
from benchmarks.common.rows import row, show
from benchmarks.streaming import stream_memory
from benchmarks.streaming.stream_case import config
from workflow.config.loader import validate
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.runtime.ray_executor import RayExecutor
from workflow.state.journal import read_journal

SIZES = (0.1, 1.0, 4.0, 16.0, 100.0)  # MB of an iteration
QUICK_SIZES = (0.1, 1.0, 4.0, 32.0)
READERS = (1, 2, 4)
BIG = 16.0  # MB: of iterations that several readers share, or of which only a part is wanted
SMALL = 1.0
TINY, LONG = 0.1, 3000  # and how many of them: what grows with the number of steps
PUSHED = ("SpeculativePreloadMode=ON",)  # SST sends each reader all of a step, wanted or not
MEMORY = (2000, 20)  # MB in all, MB of a step
QUICK_MEMORY = (300, 10)
Way = Callable[[float, int], float]  # megabytes, steps -> seconds of a step


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Time all ways at every size in turn, and what readers and settings do; print the tables."""
    rounds, sizes = (1, QUICK_SIZES) if quick else (3, SIZES)
    host = RayExecutor(address=None, object_store_mb=512, cpus={}, gpus={})  # once for all runs
    try:
        rows = _sweep(sizes, rounds)
        more = _choices(1 if quick else 2)
    finally:
        host.close()
    total_mb, step_mb = QUICK_MEMORY if quick else MEMORY
    steps = stream_memory.growth(total_mb, step_mb) / (1e6 * step_mb)
    more.append(row(f"peak memory of a receiver, {total_mb / 1000:g} GB streamed", "steps", steps))
    show(f"a step from producer to replay: median of {rounds} round(s)", rows, 2)
    show("effect of reader count, push-down and workflow/streams/sst/tuning.py", more, 2)
    return rows + more


def _sweep(sizes: Sequence[float], rounds: int) -> list[dict[str, Any]]:
    ways: dict[str, Way] = {
        "Billow": billow,
        "bare SST loop": partial(two_ends, "put", "get", ()),
        "openPMD-api loader": partial(two_ends, "older", "load", ()),
        "BP5 file": through_file,
    }
    times = {name: {size: list[float]() for size in sizes} for name in ways}
    for _ in range(rounds):
        for size in sizes:
            for name, way in ways.items():
                times[name][size].append(way(size, steps_of(size)))
    medians = {
        name: {size: 1e3 * statistics.median(found) for size, found in by_size.items()}
        for name, by_size in times.items()
    }
    ours = medians.pop("Billow")
    rows = [
        row(f"{size:g} MB", "ms", ours[size], name, theirs[size])
        for size in sizes
        for name, theirs in medians.items()
    ]
    return rows + _fits(ours, medians)


def _choices(rounds: int) -> list[dict[str, Any]]:
    """Billow with one choice made in two ways; and a bare loop with and without each setting."""
    loop, selected = partial(two_ends, "put", "get"), ("selected",)
    read = partial(two_ends, "produce", "read")
    pairs: list[tuple[str, Way, str, Way, float]] = [
        *(
            (
                f"{BIG:g} MB in 4 boxes, {n} readers",
                partial(billow, boxes=4, readers=n),
                "1 reader",
                partial(billow, boxes=4),
                BIG,
            )
            for n in READERS[1:]
        ),
        (
            f"{BIG:g} MB, 32 % requested",
            billow,
            "all of it sent",
            partial(billow, parameters=PUSHED),
            BIG,
        ),
        (
            f"bare loop, {SMALL:g} MB in 7 requests, no delay",
            partial(loop, (*selected, "prompt")),
            "Nagle's algorithm",
            partial(loop, selected),
            SMALL,
        ),
        (
            f"bare loop, {BIG:g} MB, memory kept",
            partial(loop, ("kept",)),
            "memory released",
            partial(loop, ()),
            BIG,
        ),
        (
            f"reader, {LONG} steps of {TINY:g} MB, variables stay in place",
            partial(read, ("placed",)),
            "variables move",
            partial(read, ()),
            TINY,
        ),
    ]
    rows = []
    for case, way, other_name, other, size in pairs:
        steps = LONG if size == TINY else steps_of(size)
        times = [(way(size, steps), other(size, steps)) for _ in range(rounds)]
        ours, theirs = (1e3 * statistics.median(found) for found in zip(*times, strict=True))
        rows.append(row(case, "ms", ours, other_name, theirs))
    return rows


def _fits(
    ours: Mapping[float, float], others: Mapping[str, Mapping[float, float]]
) -> list[dict[str, Any]]:
    """Overhead [ms] and time for the bytes [ms per MB] of every way."""
    rows = []
    for name, theirs in others.items():
        pairs = zip(fit(ours), fit(theirs), ("overhead", "per MB"), strict=True)
        rows += [row(f"fitted {what}", "ms", mine, name, other) for mine, other, what in pairs]
    return rows


def fit(times: Mapping[float, float]) -> tuple[float, float]:
    """(overhead, time for a unit of size) of t = overhead + size * unit; relative errors count."""
    sizes, values = np.array(list(times)), np.array(list(times.values()))
    columns = np.stack([1.0 / values, sizes / values], axis=1)
    overhead, unit = np.linalg.lstsq(columns, np.ones(len(values)))[0]
    return float(overhead), float(unit)


def steps_of(megabytes: float) -> int:
    """Enough for a second or so of a fast stream."""
    return int(min(400, max(16, 800 / megabytes)))


# ---------------------------------------------------------------- the ways


def billow(
    megabytes: float,
    steps: int,
    *,
    boxes: int = 1,
    readers: int = 1,
    parameters: Sequence[str] = (),
) -> float:
    """Seconds of an iteration of a whole run: producer, transform actors, replay shard."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        options: dict[str, Any] = {"boxes": boxes, "readers": readers, "parameters": parameters}
        chosen = config(megabytes, steps, ready=f"{place}/ready", **options)
        built = plan(validate(chosen, source="bench stream", lines={}))
        folder = make_run_folder(Path(place) / "run", "stream")
        describe_run(folder, built, inline=False, command=sys.argv)
        summary = Run(built, folder, inline=False).go()
        came = [(e["seen"], e["t"]) for e in read_journal(folder) if e["event"] == "replay/fill"]
    # The run itself counts as failed, because it takes no training step.
    if summary["stream_state"] != "ended" or not came or came[-1][0] != steps * boxes:
        raise RuntimeError(f"{came[-1:]} of {steps} iterations arrived: {summary['reason']}")
    begun = next(entry for entry in came if entry[0] >= steps * boxes // 4)
    return boxes * (came[-1][1] - begun[1]) / (came[-1][0] - begun[0])


def two_ends(
    writer: str, reader: str, settings: Sequence[str], megabytes: float, steps: int
) -> float:
    """Seconds of a step between two processes, as the reading one tells."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        rest = [str(Path(folder) / "s"), str(megabytes), str(steps), *settings]
        with _start(writer, rest) as sending, _start(reader, rest) as receiving:
            printed = receiving.communicate()[0]
            sending.communicate()
    if sending.returncode or receiving.returncode:
        raise RuntimeError(
            f"{writer} and {reader} exited with codes {sending.returncode}, {receiving.returncode}"
        )
    return float(printed)


def through_file(megabytes: float, steps: int) -> float:
    """Seconds of a step written to a BP5 file, and of one read from it when that is closed."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        rest = [str(Path(folder) / "s.bp5"), str(megabytes), str(steps), "bp5"]
        seconds = 0.0
        for way in ("put", "get"):
            with _start(way, rest) as process:
                seconds += float(process.communicate()[0])
    return seconds


def _start(way: str, rest: Sequence[str]) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "benchmarks.streaming.stream_baselines", way, *rest]
    return subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
