"""Cost and sampling error of reading a few particle ranges instead of a whole box.

Transfer: the current and previous momenta of 30,000 electrons are read over local SST in a varying
number of ranges; the baseline reads the whole box. Each request has a fixed cost, so ranges always
save bytes but save time only for large boxes or slow networks.

Error: the rms deviation, over draws and boxes, of the sample's means and 32-bin histograms of u_x
and u_y from those of the whole box. The baseline is a uniform sample of equal size. The boxes come
from 2D Kelvin-Helmholtz runs: PIConGPU's at step 800 (sheared) and step 1400 (mixed), and
configs/khi-laptop.yaml.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.processes import ROOT
from benchmarks.common.rows import row, show
from workflow import streams
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.data.arrays.ranges import Draw, RangeSampling, select_ranges
from workflow.data.types import Array, Box, Frame, Grid, Hosting, Series, StreamState, Unit
from workflow.ingest.ensemble.members import single_producer

WANTED = 30_000  # electrons of a box: what the Artificial Scientist keeps of 166,000
BOXES = (166_000, 1_660_000)  # electrons
RANGES = (16, 64, 256)
NAMES = [f"e/{record}/{axis}" for record in ("momentum", "momentumPrev1") for axis in "xyz"]
UNITS = dict.fromkeys(NAMES, Unit(si=1.0))
LEARNT = (256, 4096)  # electrons of a sample; the first as in configs/khi-laptop.yaml
BINS = 32


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Time transfers, then draw from real boxes; print both tables."""
    transfers = [r for size in BOXES for r in _transfer(size, 3 if quick else 9)]
    show(f"{WANTED} electrons of a box over SST, best time", transfers, 2)
    errors = []
    for whose, boxes in (("PIConGPU", _picongpu()), ("our KHI", _ours())):
        known = list(boxes)
        for learnt in LEARNT:
            errors += _errors(whose, known, learnt, 50 if quick else 300)
    show("sampling error, % of the spread or of the particles", errors, 2)
    return transfers + errors


# ---------------------------------------------------------------- transfer


def _transfer(size: int, rounds: int) -> list[dict[str, Any]]:
    """The least time of a read, whole and by ranges, in turn."""
    ways: dict[int, Draw | None] = {0: None}
    ways |= {ranges: _draw(ranges) for ranges in RANGES}
    times: dict[int, list[float]] = {ranges: [] for ranges in ways}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "s"
        command = [sys.executable, "-m", "benchmarks.streaming.ranges", "--produce", str(path)]
        steps = rounds * len(ways)
        with subprocess.Popen([*command, str(size), str(steps)], cwd=ROOT):
            reader = streams.open_reader("sst", path, name="bench")
            for ranges, draw in [*ways.items()] * rounds:
                while (arrival := reader.poll()) is None:
                    if reader.state() is StreamState.PRODUCER_LOST:
                        raise RuntimeError("the producer of the benchmark died")
                    time.sleep(0.0005)
                began = time.perf_counter()
                (frame,) = arrival.read(arrival.boxes, ["e/momentum", "e/momentumPrev1"], draw)
                times[ranges].append(1e3 * (time.perf_counter() - began))
                if not isinstance(frame, Frame) or len(frame.arrays[NAMES[0]]) != (
                    WANTED if ranges else size
                ):
                    raise RuntimeError(f"{ranges} ranges: the data read does not match the request")
                arrival.release()
            reader.close()
    return [
        row(f"{ranges} ranges of {size}", "ms", min(times[ranges]), "whole box", min(times[0]))
        for ranges in RANGES
    ]


def _draw(ranges: int) -> Draw:
    rng = np.random.default_rng(ranges)
    return lambda key, species, count: RangeSampling(particles=WANTED, ranges=ranges).draw(
        count, rng
    )


def _produce(path: str, size: str, steps: str) -> None:
    series = Series(
        grid=Grid(shape=(48, 32), spacing_m=(1e-7, 1e-7)),
        dt_s=1e-16,
        software="benchmark",
        units=UNITS,
    )
    rng = np.random.default_rng(1)
    arrays = {name: rng.random(int(size), np.float32) for name in NAMES}
    box = Box(index=0, offset=(0, 0), extent=(48, 32))
    with streams.open_writer("sst", path, series) as writer:
        for step in range(int(steps)):
            frame = Frame(
                stream="bench",
                iteration=step,
                time_s=0.0,
                dt_s=1e-16,
                box=box,
                arrays=arrays,
                units=UNITS,
            )
            writer.put([frame])


# ---------------------------------------------------------------- error


def _errors(whose: str, boxes: list[Array], learnt: int, draws: int) -> list[dict[str, Any]]:
    rng = np.random.default_rng(3)

    def uniform(count: int) -> Array:
        return rng.choice(count, learnt, replace=False)

    def by_ranges(ranges: int) -> Callable[[int], Array]:
        spread = RangeSampling(particles=learnt, ranges=ranges)
        return lambda count: select_ranges(np.arange(count), spread.draw(count, rng))

    peer = _error(boxes, uniform, draws)
    rows = []
    for ranges in RANGES:
        ours = _error(boxes, by_ranges(ranges), draws)
        for what, value, other in zip(("mean u", "histogram"), ours, peer, strict=True):
            case = f"{whose}, {learnt} in {ranges} ranges: {what}"
            rows.append(row(case, "%", 100 * value, "uniform draw", 100 * other))
    return rows


def _error(boxes: list[Array], draw: Callable[[int], Array], draws: int) -> tuple[float, float]:
    """Of means, in standard deviations, and of histograms, in all particles; root mean square."""
    means, histograms = [], []
    for u in boxes:  # (n, 2)
        edges = [np.quantile(column, np.linspace(0, 1, BINS + 1)[1:-1]) for column in u.T]
        bins = [np.searchsorted(e, column) for e, column in zip(edges, u.T, strict=True)]
        whole = [np.bincount(b, minlength=BINS) / len(u) for b in bins]
        for _ in range(draws):
            chosen = draw(len(u))
            means.append((u[chosen].mean(axis=0) - u.mean(axis=0)) / u.std(axis=0))
            histograms += [
                np.bincount(b[chosen], minlength=BINS) / len(chosen) - w
                for b, w in zip(bins, whole, strict=True)
            ]
    return float(np.sqrt(np.mean(np.square(means)))), float(np.sqrt(np.mean(np.square(histograms))))


def _picongpu() -> Iterator[Array]:
    """Electrons of four boxes, in the order in which PIConGPU wrote them."""
    with tempfile.TemporaryDirectory() as folder:
        with tarfile.open(ROOT / "tests" / "data" / "khi2d_40x48.tar.xz") as tar:
            tar.extractall(folder, filter="data")
        path = Path(folder) / "khi2d_40x48" / "simData_%06T.bp5"
        reader = streams.open_reader("bp5", path, name="picongpu")
        while (arrival := reader.poll()) is not None:
            for frame in arrival.read(arrival.boxes, ["e/momentum"]):
                assert isinstance(frame, Frame)
                yield _momenta(frame)
            arrival.release()
        reader.close()


def _ours() -> Iterator[Array]:
    """Of the last iteration of the laptop's plasma."""
    steps = ["source.producer.first_step=1000", "source.producer.last_step=1000"]
    config = read_config(EXAMPLES_FOLDER / "khi-laptop.yaml", steps)
    for frames in single_producer(config).iterations(config.seed, hosting=Hosting.PROCESSES):
        yield from [_momenta(frame) for frame in frames]


def _momenta(frame: Frame) -> Array:
    return np.stack([frame.arrays[f"e/momentum/{axis}"] for axis in "xy"], axis=1).astype(float)


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks.streaming.ranges", description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--produce", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.produce:
        _produce(*options.produce)
    else:
        run(quick=options.quick)


if __name__ == "__main__":
    main()
