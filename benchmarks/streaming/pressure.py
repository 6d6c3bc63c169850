"""Overhead of the queued writer process compared with ADIOS2's queue, and of the spool.

The same iterations are sent over SST with the lossless `block` policy, either directly from the
simulation (plain) or through a writer process (queued). `drain` measures a reader at full speed.
`put` measures how long a put delays a simulation that computes between iterations. The ratio is
plain / queued, so above 1 the writer process is faster. Results are medians of alternating rounds.
Spool results are means, because every eighth iteration creates one archive and removes another.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show, timed
from workflow import streams
from workflow.data.types import Box, Frame, Grid, Series, StreamState, Unit
from workflow.streams.backpressure import Backpressure
from workflow.streams.writers.spool import Spool

MIB = 2**20
SIZES = (1, 16)  # [MiB] of an iteration
PAUSE_S = {1: 0.01, 16: 0.06}  # between two iterations, in `put`; longer than one takes
NUMBERS = ("e/position/x", "e/position/y", "e/momentum/x", "e/momentum/y")
CHOICES = {
    "plain": Backpressure(on_full="block"),
    "queued": Backpressure(on_full="block", max_stall_s=1e6),
}


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Time both ways at every size, and the spool; print the table."""
    rounds, iterations = (3, 30) if quick else (7, 60)
    rows = []
    for size in SIZES:
        rows += _of_queue(size, rounds, iterations)
        rows.append(_of_spool(size, rounds))
    show("writer process vs. ADIOS2's queue; spool vs. BP5", rows, 2)
    return rows


def _of_queue(size: int, rounds: int, iterations: int) -> list[dict[str, Any]]:
    found: dict[tuple[str, str], list[float]] = {}
    for _ in range(rounds):
        for how, pause_s in (("drain", 0.0), ("put", PAUSE_S[size])):
            for choice in CHOICES:
                found.setdefault((how, choice), []).append(
                    _cross(choice, size, iterations, pause_s)
                )
    medians = {key: 1e3 * statistics.median(times) for key, times in found.items()}
    return [
        row(
            f"{size} MiB: {what}",
            "ms",
            medians[how, "queued"],
            "plain block",
            medians[how, "plain"],
        )
        for how, what in (
            ("drain", "iteration at full speed"),
            ("put", "put between compute steps"),
        )
    ]


def _cross(choice: str, size: int, iterations: int, pause_s: float) -> float:
    """Seconds of an iteration (no pause), or of a put (with one); every one must arrive."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "s"
        command = [sys.executable, "-m", "benchmarks.streaming.pressure", "--produce", str(path)]
        command += [choice, str(size), str(iterations), str(pause_s)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            times = _drain(path)
            assert process.stdout is not None
            put_s = json.loads(process.stdout.read())
    if len(times) != iterations:
        raise RuntimeError(f"{choice}: {len(times)} of {iterations} iterations arrived")
    warm = iterations // 5
    if pause_s:
        return statistics.median(put_s[warm:])
    return (times[-1] - times[warm]) / (len(times) - 1 - warm)


def _drain(path: Path) -> list[float]:
    """When each iteration had been read whole."""
    times = []
    reader = streams.open_reader("sst", path, name="bench")
    while reader.state() not in (StreamState.ENDED, StreamState.PRODUCER_LOST):
        arrival = reader.poll()
        if arrival is None:
            time.sleep(0.0005)
            continue
        arrival.read(arrival.boxes, arrival.offers())
        arrival.release()
        times.append(time.perf_counter())
    reader.close()
    return times


def _produce(path: str, choice: str, size: str, iterations: str, pause_s: str) -> None:
    """The producer's process; prints the seconds of every put."""
    writer = streams.open_writer("sst", path, _series(), pressure=CHOICES[choice])
    put_s = []
    for iteration in range(int(iterations)):
        frames = _frames(iteration, int(size))
        until = time.perf_counter() + float(pause_s)
        while time.perf_counter() < until:
            time.sleep(0.001)
        began = time.perf_counter()
        writer.put(frames)
        put_s.append(time.perf_counter() - began)
    writer.close()
    print(json.dumps(put_s))


def _of_spool(size: int, rounds: int) -> dict[str, Any]:
    """An iteration put on disk and taken back: archives of some each, or a BP5 series each."""
    times: dict[str, list[float]] = {"spool": [], "bp5": []}
    frames = _frames(0, size)
    with tempfile.TemporaryDirectory() as folder:
        spool = Spool(Path(folder) / "spool", _series())

        def through_spool() -> None:
            spool.put(frames)
            _same(frames, spool.take())

        for _ in range(8 * rounds):
            times["spool"].append(timed(through_spool))
            times["bp5"].append(
                timed(lambda: _same(frames, _through_bp5(Path(folder) / "a.bp5", frames)))
            )
        spool.close()
    ours, bp5 = (1e3 * statistics.mean(times[name]) for name in ("spool", "bp5"))
    return row(f"{size} MiB: an iteration through the spool", "ms", ours, "a BP5 series each", bp5)


def _through_bp5(path: Path, frames: Sequence[Frame]) -> Sequence[Frame]:
    with streams.open_writer("bp5", path, _series()) as writer:
        writer.put(frames)
    reader = streams.open_reader("bp5", path, name="spool", follow=False, deadline_s=1.0)
    arrival = reader.poll()
    assert arrival is not None
    taken = [f for f in arrival.read(arrival.boxes, arrival.offers()) if isinstance(f, Frame)]
    arrival.release()
    reader.close()
    shutil.rmtree(path)
    return taken


def _same(put: Sequence[Frame], taken: Sequence[Frame]) -> None:
    if not all(np.array_equal(taken[0].arrays[n], a) for n, a in put[0].arrays.items()):
        raise RuntimeError("the data read differs from the data written")


def _series() -> Series:
    unit = Unit(si=1.0)
    return Series(
        grid=Grid(shape=(64, 64), spacing_m=(1e-6, 1e-6)),
        dt_s=1e-15,
        software="benchmark",
        software_version="1",
        units=dict.fromkeys(NUMBERS, unit),
        constants={},
    )


def _frames(iteration: int, size: int) -> tuple[Frame, ...]:
    """One box of random float32."""
    count = size * MIB // 4 // len(NUMBERS)
    rng = np.random.default_rng(iteration % 3)
    box = Box(index=0, offset=(0, 0), extent=(64, 64))
    return (
        Frame(
            stream="bench",
            iteration=iteration,
            time_s=0.0,
            dt_s=1e-15,
            box=box,
            arrays={name: rng.random(count, np.float32) for name in NUMBERS},
            units=dict.fromkeys(NUMBERS, Unit(si=1.0)),
        ),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks.streaming.pressure", description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--produce", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.produce:
        _produce(*options.produce)
    else:
        run(quick=options.quick)


if __name__ == "__main__":
    main()
