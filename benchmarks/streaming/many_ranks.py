"""The CPU time for an output of many ranks, against that of a bare ADIOS2 reader.

Billow runs on Ray, with almost no training. Both sides count the writer, and all their processes
but the learner.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import yaml

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from benchmarks.streaming import rank_writer
from workflow.state.journal import read_journal, run_file
from workflow.system.process.descendants import owning_descendants
from workflow.system.processes import PYTHON

BILLOW = (*PYTHON, "-m", "billow")
CASES = {  # the kind of output, and changes to the config
    "fields, assembled": ("fields", ["replay.recent=1"]),  # so that replay is full when timed
    "particles, all boxes": ("particles", ["transforms.boxes_per_actor=null"]),
    "particles, as init chooses": ("particles", []),
    "particles, 32 boxes": ("particles", ["transforms.boxes_per_actor=32"]),
}
LITTLE_TRAINING = (
    "replay={reservoir: 2, batch_size: 1, batches_per_sample: 1e-6}",
    "validation={every: 1000}",
    "limits.steps_after_end=1",
)
SAMPLE_S = 0.1

Readings = dict[int, list[tuple[float, float]]]  # Unix time and CPU seconds, by process ID


def config(kind: str, ranks: int, folder: Path) -> dict[str, Any]:
    """Return the config of `init` for particles, and its way of reading for fields."""
    source = {"contact": f"{rank_writer.STREAM}.sst"}
    if kind == "particles":
        call(rank_writer.command(kind, ranks, 4, "BP5"), folder=folder)
        text = call([*BILLOW, "init", "--from", rank_writer.FILE], folder=folder)
        return {**yaml.safe_load(text), "source": source}
    names = rank_writer.ARRAYS[kind]
    chain = [
        {"use": "transforms.fields:Assemble"},
        {"use": "transforms.fields:NextStep", "records": names},
    ]
    network = {"use": "torch.nn:Conv3d", "in_channels": 3, "out_channels": 3, "kernel_size": 1}
    return {
        "source": {**source, "layout": {"fields": {name: {"axes": [*"zyx"]} for name in names}}},
        "transforms": {"count": 1, "chain": chain},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.003},
        },
    }


def watch(writer: Sequence[str], reader: Sequence[str], folder: Path) -> tuple[Readings, str]:
    """Run both commands. Return the readings of all processes, and what the reader has printed."""
    readings: Readings = {}
    with owning_descendants(), (folder / "log").open("w") as log:
        subprocess.Popen(writer, cwd=folder, stdout=subprocess.DEVNULL)
        reading = subprocess.Popen(reader, cwd=folder, stdout=log, stderr=log)
        while reading.poll() is None:
            for process in psutil.Process().children(recursive=True):
                with suppress(psutil.Error):
                    used = process.cpu_times()
                    own = readings.setdefault(process.pid, [])
                    own.append((time.time(), used.user + used.system))
            time.sleep(SAMPLE_S)
    printed = (folder / "log").read_text()
    if reading.returncode:
        raise RuntimeError(printed[-2000:])
    return readings, printed


def cpu_ms_per_output(readings: Readings, times: Sequence[float]) -> float:
    """Leave out the warm-up, and the last outputs, during which the writer has nothing to do."""
    timed = times[2 * len(times) // 5 : -3]
    total_s = 0.0
    for own in readings.values():
        clock, used = np.transpose(own)
        before, after = np.interp([timed[0], timed[-1]], clock, used)
        total_s += after - before
    return 1e3 * total_s / (len(timed) - 1)


def measure(name: str, ranks: int, outputs: int, folder: Path, out: str) -> dict[str, Any]:
    """Return the row of one round, in a folder that has the config."""
    kind, overrides = CASES[name]
    writer = rank_writer.command(kind, ranks, outputs, "SST")
    command = [*BILLOW, "run", "config.yaml", *LITTLE_TRAINING, *overrides, "--out", out]
    readings, _ = watch(writer, command, folder)
    events = [*read_journal(run_file(folder / out))]
    for event in events:
        if event["event"] == "learner/join":
            readings.pop(event["pid"], None)
    times = [event["t"] for event in events if event["event"] == "stream/iteration"]
    ours = cpu_ms_per_output(readings, times)
    readings, printed = watch(writer, rank_writer.command(kind, ranks, outputs, "read"), folder)
    bare = cpu_ms_per_output(readings, json.loads(printed))
    print(f"{name}: {ours:.0f} ms, bare {bare:.0f} ms", flush=True)
    return row(f"{name}, {ranks} ranks", "CPU ms per output", ours, "bare reader", bare)


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the round with the median ratio of three for each case, or one small round."""
    ranks, outputs, count = (64, 12, 1) if quick else (512, 30, 3)
    rows = []
    for name, (kind, _) in [*CASES.items()][: 1 if quick else None]:
        with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
            folder = Path(place)
            (folder / "config.yaml").write_text(json.dumps(config(kind, ranks, folder)))
            rounds = [measure(name, ranks, outputs, folder, f"run-{n}") for n in range(count)]
        rows.append(sorted(rounds, key=lambda one: one["ratio"])[count // 2])
    show("Many ranks", rows, 0)
    return rows
