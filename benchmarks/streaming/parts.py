"""What reading a large grid in parts saves, and what it costs in accuracy.

    billow bench parts

The config is that of `billow init`, with fewer training steps for the rows on memory. The share
that leaves the solver is all traffic on the loopback interface, so nothing else should use that.
The full form needs 20 GiB of disk.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from benchmarks.learning import large_case
from benchmarks.learning.large_simulation import BILLOW, FEW_STEPS, Rows, accuracy, with_fold
from workflow.data.types import Array
from workflow.system.processes import python_environment

WRITER = [sys.executable, "-m", "benchmarks.streaming.block_writer"]
SAMPLE, SHORT, GIB = 8, 2, 2**30
PREDICTIONS = {"evaluate": ["--rollout", "1"], "infer": ["--out", "out.bp5"]}
NINTH = "source.tiles={x: 6, y: 6}", "transforms.count=2", "transforms.boxes_per_actor=2"
PER_TILE = "replay.batches_per_sample=12", "replay.recent=8"  # as `init` sets them for four tiles


class Memory(NamedTuple):
    """The peaks of a command [bytes]: of one process's private memory, and of all that it uses."""

    largest: int
    total: int


def peak_memory(command: Sequence[str], folder: Path, output: str) -> Memory:
    """Run a command. Helpers leave its process tree, so they are found by their folder."""
    before, largest, total = {*psutil.pids()}, 0, 0
    with (
        (folder / output).open("w") as file,
        subprocess.Popen(command, cwd=folder, env=python_environment(), stdout=file) as child,
    ):
        while child.poll() is None:
            proportional = 0
            for pid in {*psutil.pids()} - before:
                with suppress(psutil.Error):
                    process = psutil.Process(pid)
                    if Path(process.cwd()).is_relative_to(folder):
                        info = process.memory_full_info()
                        largest = max(largest, info.rss - info.shared)
                        proportional += info.pss
            total = max(total, proportional)
            time.sleep(0.25)
    if child.returncode:
        raise RuntimeError(f"{' '.join(command)} exited with code {child.returncode}.")
    return Memory(largest, total)


def costs(cells: int, outputs: int, *, predicts: bool = True) -> tuple[dict[str, Memory], float]:
    """Return the memory of each command, and the share of the stream that is sent."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        folder = Path(name).resolve()
        call([*WRITER, "sample.bp5", str(cells), str(SAMPLE)], folder=folder)
        init = [*BILLOW, "init", "--from", "sample.bp5"]
        peaks = {"init": peak_memory(init, folder, "large.yaml")}
        (folder / "large.yaml").write_text(with_fold((folder / "large.yaml").read_text()))
        peaks["check"] = peak_memory([*BILLOW, "check", "large.yaml"], folder, "check.txt")
        run = [*BILLOW, "run", "large.yaml", "source.contact=live.sst", *FEW_STEPS, "--out", "run"]
        solver = [*WRITER, "live.sst", str(cells), str(outputs)]
        sent = -psutil.net_io_counters(pernic=True)["lo"].bytes_sent
        with subprocess.Popen(solver, cwd=folder, env=python_environment()) as writer:
            try:
                peaks["run"] = peak_memory(run, folder, "run.txt")
            finally:
                writer.kill()
        sent += psutil.net_io_counters(pernic=True)["lo"].bytes_sent
        if predicts:
            call([*WRITER, "short.bp5", str(cells), str(SHORT)], folder=folder)
            for name, options in PREDICTIONS.items():
                command = [*BILLOW, name, "run", "--on", "short.bp5", *options]
                peaks[name] = peak_memory(command, folder, f"{name}.txt")
    return peaks, sent / (outputs * 4 * 4 * cells**3)


def growth(small: int, large: int, outputs: int) -> Rows:
    """Compare a grid that is read in parts with one that is read whole."""
    (whole, _), (parts, _) = costs(small, outputs), costs(large, outputs)
    rows = []
    for name, peak in parts.items():
        case, peer = f"{name} on {large}³: largest process", whole[name].largest / GIB
        rows.append(row(case, "GiB", peak.largest / GIB, f"{small}³", peer))
    return rows


def stream(cells: int, outputs: int) -> Rows:
    """Measure all processes of a run, and its traffic."""
    peaks, share = costs(cells, outputs, predicts=False)
    return [
        row(f"run on {cells}³: all processes", "GiB", peaks["run"].total / GIB),
        row(f"sent of the stream of {cells}³", "share", share),
    ]


def ninth(cells: int, outputs: int) -> Rows:
    """Compare the error of a rollout on the whole grid."""
    whole, parts = (accuracy("periodic", cells, outputs, *own) for own in ([], NINTH + PER_TILE))
    return [row("a ninth is read", "VRMSE", parts[0]["billow"], "all", whole[0]["billow"])]


def pulse(output: int) -> Array:
    y, x = np.ogrid[:320, :320]
    return np.asarray(np.exp(-((x - 50 - output) ** 2 + (y - 200) ** 2) / 40), np.float32)[None]


def local_event() -> Rows:
    """Train for 150 steps on a pulse that moves over an empty grid, and predict a later output."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name:
        folder = Path(name)
        large_case.write(map(pulse, range(100)), [f"{name}/pulse.bp5:100"])
        config = call([*BILLOW, "init", "--from", "pulse.bp5"], folder=folder)
        (folder / "pulse.yaml").write_text(with_fold(config))
        steps = "limits.steps_before_end=90", "limits.steps_after_end=60"
        call([*BILLOW, "run", "pulse.yaml", *steps, "--inline", "--out", "run"], folder=folder)
        predicted = billow.load_model(folder / "run")(pulse(110)[None])[0]
    own, unchanged = (float(np.linalg.norm(u - pulse(111))) for u in (predicted, pulse(110)))
    return [row("one pulse", "error", own, "persistence", unchanged)]


def run(quick: bool = False) -> Rows:
    """Return the memory, the traffic and the errors."""
    if quick:
        rows = growth(64, 160, 16)
    else:
        rows = growth(128, 384, 30) + stream(512, 60) + ninth(320, 150) + local_event()
    show("A simulation in parts", rows, 3)
    return rows
