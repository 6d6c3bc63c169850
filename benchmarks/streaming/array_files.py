"""Reading an HDF5 file through `source.layout`, beside a plain h5py loop over its outputs.

Both get each output as a C-ordered array per component in the axis order y, x, from the page cache.
The time includes opening the file.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import h5py
import numpy as np

from benchmarks.common.rows import row, show
from workflow import streams
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.readers.probe import readable_iterations

FILE_BYTES = 2**28
MAX_OUTPUTS = 2000
# Name, the axes after time, cells per side, and options of the dataset.
CASES: list[tuple[str, tuple[str, ...], int, dict[str, Any]]] = [
    ("16 KiB", ("y", "x"), 64, {}),
    ("1 MiB", ("y", "x"), 512, {}),
    ("4 MiB", ("y", "x"), 1024, {}),
    ("16 MiB", ("y", "x"), 2048, {}),
    ("1 MiB, gzip", ("y", "x"), 512, {"compression": "gzip", "chunks": (1, 256, 256)}),
    ("2 MiB, (x, y, 2)", ("x", "y", "component"), 512, {}),
]


def with_h5py(path: Path, axes: tuple[str, ...]) -> float:
    total = 0.0
    with h5py.File(path, "r") as file:
        dataset = file["u"]
        for n in range(len(dataset)):
            parts = [dataset[n]]
            if "component" in axes:
                parts = [np.ascontiguousarray(part) for part in parts[0].T]
            total += sum(float(part[1, 2]) for part in parts)
    return total


def with_billow(path: Path, axes: tuple[str, ...]) -> float:
    total = 0.0
    layout = SourceLayout.model_validate({"fields": {"u": {"axes": ["time", *axes]}}})
    with closing(streams.open_reader("hdf5", path, name="bench", layout=layout)) as reader:
        for arrival in readable_iterations(reader, []):
            (frame,) = arrival.read(arrival.boxes, ["u"])
            total += sum(float(part[1, 2]) for part in frame.arrays.values())
            arrival.release()
    return total


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the median time per output; the ratio is Billow's rate over h5py's."""
    rows = []
    for case, axes, side, options in CASES:
        shape = [2 if axis == "component" else side for axis in axes]
        values = np.random.default_rng(0).random(shape, np.float32)
        size = FILE_BYTES // (4 if quick or options else 1)
        outputs = min(MAX_OUTPUTS, size // values.nbytes)
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "out.h5"
            with h5py.File(path, "w") as file:
                dataset = file.create_dataset("u", (outputs, *shape), "f4", **options)
                for n in range(outputs):
                    dataset[n] = values + n
            times: dict[Any, list[float]] = {with_billow: [], with_h5py: []}
            sums = set()
            for read in [with_billow, with_h5py] * (2 if quick else 6):
                began = time.perf_counter()
                sums.add(read(path, axes))
                times[read].append(1e3 * (time.perf_counter() - began) / outputs)
        assert len(sums) == 1, "the readers disagree"
        ours, theirs = (statistics.median(some[1:]) for some in times.values())
        rows.append(row(case, "ms per output", ours, "h5py", theirs))
    show("Reading HDF5", rows, 3)
    return rows
