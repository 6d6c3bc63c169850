"""Size and CPU time of an archive, compared with a BP5 series of the same data.

The data is one repeated iteration of a Kelvin-Helmholtz run with two species and all fields; size
is also measured on PIConGPU output. `recorded live` streams the iterations over SST into an
archive, like `billow record`; its baseline is the same reader without an archive. CPU time is
reported because it is what a recorder takes from a simulation on the same machine. Files go to the
temporary folder. Results are medians of interleaved rounds.
"""

from __future__ import annotations

import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from producers.khi import KelvinHelmholtz
from workflow import streams
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.data.types import Hosting
from workflow.driver.source.recorder import Recorder
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import SNAPSHOT, Layout
from workflow.streams.readers.copier import POLL_S, StreamCopier
from workflow.streams.writers.adios import AdiosWriter
from workflow.streams.writers.archive import ArchiveWriter

ROOT = Path(__file__).parents[2]
REAL = EXAMPLES_FOLDER / "data" / "picongpu_khi2d_growth.bp5"
MIB = 2**20
GRIDS = {"small": (32, 48), "large": (192, 192)}  # cells, 25 particles of each species in each
ITERATIONS = {"small": 20, "large": 5}
COMPRESSIONS = ("lz4", "zstd", "none")


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Time and weigh archives against BP5; print the table."""
    rounds = 1 if quick else 3
    rows = [_size_of_real()]
    for size, grid in GRIDS.items():
        layout, count = _layout(grid), ITERATIONS[size]
        total = sum(block.nbytes for v in layout.variables.values() for _, block in v.blocks)
        found: dict[str, list[float]] = {}
        with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
            place = Path(folder)
            for _ in range(rounds):
                for name, measure in _measures(layout, count, place, grid).items():
                    found.setdefault(name, []).append(measure())
        figures = {name: statistics.median(values) for name, values in found.items()}
        what = f"{total / MIB:.1f} MiB"
        rows += [
            row(
                f"{what}: {name}",
                "CPU ms",
                1e3 * figures[name],
                "BP5",
                1e3 * figures["BP5 written"],
            )
            for name in (f"archive written, {kind}" for kind in COMPRESSIONS)
        ]
        rows += [
            row(
                f"{what}: archive read",
                "CPU ms",
                1e3 * figures["archive read"],
                "BP5",
                1e3 * figures["BP5 read"],
            ),
            row(
                f"{what}: recorded live",
                "CPU ms",
                1e3 * figures["recorded live"],
                "only read",
                1e3 * figures["only read"],
            ),
            row(
                f"{what}: size, lz4",
                "MiB",
                figures["size, lz4"] / MIB,
                "BP5",
                figures["size, BP5"] / MIB,
            ),
        ]
    show("recording cost per iteration", rows, 2)
    return rows


def _size_of_real() -> dict[str, Any]:
    """PIConGPU's own output: what the archive takes beside its BP5 series."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        reader = streams.open_reader("bp5", REAL, name="real")
        recorder = Recorder(reader, Path(folder) / "a.zarr", live=False)
        while not recorder.copies.over:
            recorder.turn()
        recorder.close()
        ours, bp5 = (_weight(path) / MIB for path in (Path(folder) / "a.zarr", REAL))
    return row("PIConGPU's 26 iterations, together: size", "MiB", ours, "BP5", bp5)


def _layout(grid: tuple[int, int]) -> Layout:
    """An iteration of a plasma that has moved: nothing is zero or on a lattice."""
    plasma = KelvinHelmholtz(
        grid=grid, ranks=2, first_step=4, last_step=4, period=1, start="random"
    )
    (frames,) = plasma.iterations(1, hosting=Hosting.INLINE)
    layout = build_layout(plasma.series(), frames, "variable_based")
    return replace(layout, static=None, varying={})  # as a copy: nothing is known of the one before


def _measures(
    layout: Layout, count: int, place: Path, grid: tuple[int, int]
) -> dict[str, Callable[[], float]]:
    """All kinds, in the order of a round; seconds or bytes of an iteration."""
    bp5, archive = place / "a.bp5", place / "lz4.zarr"

    def written(kind: str) -> float:
        path = bp5 if kind == "BP5" else place / f"{kind}.zarr"
        shutil.rmtree(path, ignore_errors=True)
        return _put(_writer(kind, path), layout, count)

    return {
        "BP5 written": lambda: written("BP5"),
        **{f"archive written, {kind}": _bound(written, kind) for kind in COMPRESSIONS},
        "BP5 read": lambda: _read("bp5", bp5, count),
        "archive read": lambda: _read("zarr", archive, count),
        "size, BP5": lambda: _weight(bp5) / count,
        "size, lz4": lambda: _weight(archive) / count,
        "only read": lambda: _live(grid, count, None),
        "recorded live": lambda: _live(grid, count, place / "live.zarr"),
    }


def _bound(work: Callable[[str], float], kind: str) -> Callable[[], float]:
    return lambda: work(kind)


def _writer(kind: str, path: Path) -> AdiosWriter | ArchiveWriter:
    if kind == "BP5":
        return AdiosWriter("BP5", path, None, parameters={}, encoding="variable_based")
    return ArchiveWriter(path, None, parameters={"compression": kind})


def _put(writer: AdiosWriter | ArchiveWriter, layout: Layout, count: int) -> float:
    """Seconds of an iteration, the beginning and the end of the file included."""
    began = time.process_time()
    for iteration in range(count):
        attributes = {**layout.attributes, SNAPSHOT: np.array([iteration], np.uint64)}
        writer.put_layout(replace(layout, iteration=iteration, attributes=attributes))
    writer.close()
    return (time.process_time() - began) / count


def _read(engine: str, path: Path, count: int) -> float:
    """Seconds of an iteration, read whole."""
    reader = streams.open_reader(engine, path, name="bench")
    copies, began, seen = StreamCopier(reader), time.process_time(), 0
    while not copies.over:
        seen += copies.next() is not None
    took_s = time.process_time() - began
    reader.close()
    if seen != count:
        raise RuntimeError(f"{path}: {seen} of {count} iterations were read")
    return took_s / count


def _live(grid: tuple[int, int], count: int, archive: Path | None) -> float:
    """Seconds of an iteration from a process over SST, into an archive or nowhere."""
    with _simulation(grid, count) as path:
        reader = streams.open_reader("sst", path, name="bench")
        copies = StreamCopier(reader)
        recorder = None
        if archive is not None:
            shutil.rmtree(archive, ignore_errors=True)
            recorder = Recorder(reader, archive, live=True)
            copies = recorder.copies
        times = []
        while not copies.over:
            came = recorder.turn() if recorder else copies.next() is not None
            if came:
                times.append(time.process_time())
            else:
                time.sleep(POLL_S)
        recorder.close() if recorder else reader.close()
    if len(times) != count:
        raise RuntimeError(f"{len(times)} of {count} iterations arrived over SST")
    return (times[-1] - times[0]) / (count - 1)


@contextmanager
def _simulation(grid: tuple[int, int], count: int) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        path = Path(folder) / "s"
        command = [
            sys.executable,
            "-m",
            "benchmarks.streaming.recording",
            str(path),
            *map(str, grid),
        ]
        with subprocess.Popen([*command, str(count)], cwd=ROOT) as process:
            yield path
            if process.wait():
                raise RuntimeError(
                    f"the simulation's process exited with code {process.returncode}"
                )


def _simulate(path: str, x: str, y: str, count: str) -> None:
    """The simulation's process: one iteration, put as often and as fast as the stream takes it."""
    layout = _layout((int(x), int(y)))
    _put(
        AdiosWriter("SST", path, None, parameters={}, encoding="variable_based"), layout, int(count)
    )


def _weight(path: Path) -> float:
    """Bytes of all files of a folder."""
    return float(np.sum([file.stat().st_size for file in path.rglob("*") if file.is_file()]))


if __name__ == "__main__":
    _simulate(*sys.argv[1:])
