"""The time that a solver spends in `billow.Writer`, beside a plain ADIOS2 writer in the same run.

The solver sleeps between its outputs, and a reader keeps up with it. The time is that of the calls
that write, without the first few, which wait for the reader.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show, timed
from workflow.system.processes import PYTHON

# Cells per side, and seconds between outputs.
CASES = {"8 KiB": (32, 0.005), "32 MiB": (2048, 0.15), "32 MiB, unpaced": (2048, 0.0)}
OUTPUTS, UNTIMED = 45, 5
Write = Callable[[int, np.ndarray[Any, Any]], object]


@contextmanager
def billow_writer() -> Iterator[Write]:
    import billow

    with billow.Writer("u.sst") as writer:
        yield lambda step, field: writer.write(step, {"u": field})


@contextmanager
def plain_writer() -> Iterator[Write]:
    from workflow.streams.adios.engine import adios2, sst_parameters

    library = adios2.Adios()
    io = library.declare_io("writer")
    io.set_engine("SST")
    io.set_parameters(sst_parameters({}, writer=True))
    with adios2.Stream(io, "u", "w") as stream:

        def write(step: int, field: np.ndarray[Any, Any]) -> None:
            stream.begin_step()
            stream.write("u", field, field.shape, [0, 0], field.shape)
            stream.end_step()

        yield write


def solve(kind: str, case: str) -> None:
    side, pause_s = CASES[case]
    field = np.ones((side, side))
    times_s = []
    with {"billow": billow_writer, "plain": plain_writer}[kind]() as write:
        for step in range(OUTPUTS):
            time.sleep(pause_s)
            times_s.append(timed(lambda step=step: write(step, field)))
    print(1e3 * statistics.mean(times_s[UNTIMED:]))


def read() -> None:
    """Release each step unread, so that neither writer waits for a transfer."""
    from workflow import streams
    from workflow.streams.status import OVER

    reader = streams.open_reader("sst", "u.sst", name="u")
    while reader.state() not in OVER:
        if arrival := reader.poll():
            arrival.release()
        time.sleep(0.001)
    reader.close()


def measure_ms(kind: str, case: str) -> float:
    program = [*PYTHON, "-m", __name__]
    with (
        tempfile.TemporaryDirectory(prefix="billow-bench-") as folder,
        subprocess.Popen(program, cwd=folder),
    ):
        return float(call([*program, kind, case], folder=Path(folder)))


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three rounds, or one round."""
    rows = []
    for case in CASES:
        rounds = [
            [measure_ms(kind, case) for kind in ("billow", "plain")]
            for _ in range(1 if quick else 3)
        ]
        own_ms, plain_ms = np.median(rounds, axis=0).tolist()
        rows.append(row(case, "ms per output", own_ms, "ADIOS2", plain_ms))
    show("The cost of a Writer", rows, 2)
    return rows


if __name__ == "__main__":
    if sys.argv[1:]:
        solve(*sys.argv[1:])
    else:
        read()
