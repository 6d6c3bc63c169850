"""Cost of the ledger and of streams at two sizes, a factor of ten apart.

Each row compares the large size with the small one: a ratio of 1 is flat, 0.1 is linear and 0.01
is quadratic. Times are CPU times.
"""

from __future__ import annotations

import multiprocessing
import random
import tempfile
import time
import tracemalloc
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save

from benchmarks.common.rows import row, show
from workflow import streams
from workflow.data.types import Box, Frame, Grid, Key, Series, Unit
from workflow.state.ledger import Ledger, LedgerTable
from workflow.streams.status import OVER

BOXES = (1_000, 10_000)
ACROSS, CELLS, PARTICLES = 50, 4, 16  # boxes along x; cells per axis and particles of a box
ITERATIONS = 3
RECORDS = ("rho", "e/weighting")
Costs = dict[tuple[str, str], float]  # by case and unit


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Measure both sizes and print the table."""
    entries = (20_000, 200_000) if quick else (100_000, 1_000_000)
    rows = _compare("entries", entries, [ledger_costs(n) for n in entries])
    for engine in ("sst", "bp5", "zarr"):
        rows += _compare("boxes", BOXES, [stream_costs(engine, n) for n in BOXES])
    show("ten times the size: a ratio of 1 is flat, and 0.1 is linear", rows, 1)
    return rows


def _compare(what: str, sizes: tuple[int, int], costs: list[Costs]) -> list[dict[str, Any]]:
    return [
        row(f"{case}, {sizes[1]:,} {what}", unit, value, f"{sizes[0]:,}", costs[0][case, unit])
        for (case, unit), value in costs[1].items()
    ]


def ledger_costs(entries: int) -> Costs:
    """Measure a ledger of 100 boxes per iteration, of which a random tenth stay untrained."""
    rng = random.Random(1)
    tracemalloc.start()
    ledger = Ledger()
    for i in range(entries):
        key = Key("s", *divmod(i, 100))
        ledger.received(key)
        ledger.transformed(key)
        if rng.random() < 0.1:
            ledger.untrained([key], by="shard-0", why="evicted")
        else:
            ledger.trained([key], [])
    memory_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    began = time.process_time()
    save(LedgerTable().of(ledger))  # only once, as the next would have no changes to write back
    checkpoint_s = time.process_time() - began
    reservoir = [Key("s", *divmod(i, 100)) for i in rng.sample(range(entries), 2000)]
    draws = rng.choices(reservoir, k=100_000)
    began = time.process_time()
    ledger.trained([], draws)
    return {
        ("ledger update per row", "µs"): 1e6 * (time.process_time() - began) / len(draws),
        ("ledger memory", "MB"): memory_bytes / 1e6,
        ("ledger checkpoint", "ms"): 1e3 * checkpoint_s,
    }


def stream_costs(engine: str, boxes: int) -> Costs:
    """Measure writing and reading one iteration, in separate processes."""
    with (
        tempfile.TemporaryDirectory(prefix="billow-bench-") as folder,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        path = Path(folder) / f"s.{engine}"
        writing = pool.submit(write, engine, path, boxes)
        if engine != "sst":
            writing.result()
        read_s = read(engine, path)
        return {
            (f"{engine} write", "ms"): 1e3 * writing.result(),
            (f"{engine} read", "ms"): 1e3 * read_s,
        }


def write(engine: str, path: Path, boxes: int) -> float:
    """Write boxes whose values equal their index; return the seconds per iteration."""
    series = Series(
        grid=Grid(shape=(CELLS * ACROSS, CELLS * boxes // ACROSS), spacing_m=(1.0, 1.0)),
        dt_s=1.0,
        software="Billow benchmark",
        units=dict.fromkeys(RECORDS, Unit(si=1.0)),
        meshes=frozenset({"rho"}),
    )
    frames = [
        Frame(
            stream="s",
            iteration=0,
            time_s=0.0,
            dt_s=1.0,
            box=Box(index=i, offset=(i % ACROSS * CELLS, i // ACROSS * CELLS), extent=(CELLS,) * 2),
            arrays={
                "rho": np.full((CELLS,) * 2, i, "f4"),
                "e/weighting": np.full(PARTICLES, i, "f4"),
            },
            units=series.units,
        )
        for i in range(boxes)
    ]
    iterations = [[replace(frame, iteration=n) for frame in frames] for n in range(ITERATIONS)]
    with streams.open_writer(engine, path, series) as writer:
        began = time.process_time()
        for iteration in iterations:
            writer.put(iteration)
    return (time.process_time() - began) / ITERATIONS


def read(engine: str, path: Path) -> float:
    """Read all boxes; return the seconds per iteration."""
    reader, spent_s = streams.open_reader(engine, path, name="s"), 0.0
    while reader.state() not in OVER:
        began = time.process_time()
        if (arrival := reader.poll()) is None:
            time.sleep(0.01)
            continue
        last = arrival.read(arrival.boxes, RECORDS)[-1]
        arrival.release()
        spent_s += time.process_time() - began
        if not isinstance(last, Frame) or last.arrays["rho"][0, 0] != len(arrival.boxes) - 1:
            raise RuntimeError(f"{engine}: the last box was read as {last}")
    reader.close()
    return spent_s / ITERATIONS
