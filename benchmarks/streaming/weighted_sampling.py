"""Time to sample particles by weight, compared with the time to read them.

One box holds float32 momenta and log-normal weights in a BP5 file. The file is in the page cache,
which favours reading. Sampling includes the conversion to phase space.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from transforms.phase_space import ELECTRON_MASS, PhaseSpace
from transforms.subsample import Subsample
from workflow import streams
from workflow.data.types import MOMENTUM, Box, Frame, Grid, Sample, Series, Unit
from workflow.ingest import chain as chains

REPEATS = 3


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Print and return the best times for several sample sizes."""
    count = 10**6 if quick else 10**7
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "weights.bp5"
        _write(path, count)
        read_s, frame = min((_read(path) for _ in range(REPEATS)), key=lambda timed: timed[0])
    rows = []
    for size in (256, 4096, 30_000):
        sample_s = min(_sample(frame, size, seed) for seed in range(REPEATS))
        rows.append(row(f"{size} of {count}", "ms", 1e3 * sample_s, "reading", 1e3 * read_s))
    show("sampling by weight, best time", rows, 1)
    return rows


def _write(path: Path, count: int) -> None:
    rng = np.random.default_rng(0)
    arrays = {f"e/momentum/{axis}": rng.random(count, np.float32) for axis in "xyz"}
    units = dict.fromkeys(arrays, Unit(si=1e-22, dimension=MOMENTUM))
    arrays["e/weighting"] = np.exp(rng.standard_normal(count, np.float32))
    series = Series(
        grid=Grid(shape=(1,), spacing_m=(1.0,)),
        dt_s=1.0,
        software="benchmark",
        units=units | dict.fromkeys(("e/weighting", "e/mass"), Unit(si=1.0)),
        constants={"e/mass": ELECTRON_MASS},
    )
    box = Box(index=0, offset=(0,), extent=(1,))
    writer = streams.open_writer("bp5", path, series)
    writer.put([Frame(stream="s", iteration=0, time_s=0.0, dt_s=1.0, box=box, arrays=arrays)])
    writer.close()


def _read(path: Path) -> tuple[float, Frame]:
    reader = streams.open_reader("bp5", path, name="s", follow=False)
    arrival = reader.poll()
    assert arrival is not None
    began = time.perf_counter()
    (frame,) = arrival.read(arrival.boxes, arrival.offers())
    took_s = time.perf_counter() - began
    reader.close()
    assert isinstance(frame, Frame)
    return took_s, frame


def _sample(frame: Frame, size: int, seed: int) -> float:
    began = time.perf_counter()
    made = chains.run([Subsample(particles=size), PhaseSpace(change="never")], frame, seed=seed)
    assert isinstance(made, Sample)
    return time.perf_counter() - began
