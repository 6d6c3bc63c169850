"""What streaming and an ensemble cost with Billow, beside Redis as a stand-in for SmartSim.

    billow bench peers

Redis needs `pip install redis hiredis`, and `redis-server` on PATH. Without them only Billow runs.
The jobs are in `peer_stream` and `peer_ensemble`. Only Billow validates, saves and keeps a ledger.
"""

from __future__ import annotations

import importlib.util
import json
import resource
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from rich.console import Console

from benchmarks.common.rows import row, show
from benchmarks.pipeline import peer_ensemble, peer_stream
from benchmarks.pipeline.redis_server import NAME as REDIS
from workflow.system.process.descendants import owning_descendants
from workflow.system.processes import PYTHON, python_environment

PEER = "Redis, for SmartSim"
SAMPLE_S = 0.3  # between readings of the memory
Figures = dict[str, float]  # by unit


@contextmanager
def trial_folder() -> Iterator[Path]:
    """Yield an empty folder. Helpers that detach themselves stay descendants of this process."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as name, owning_descendants():
        yield Path(name)


def start(folder: Path, module: str, *arguments: object) -> subprocess.Popen[str]:
    with (folder / "log.txt").open("a") as log:
        return subprocess.Popen(
            [*PYTHON, "-m", module, *map(str, arguments)],
            cwd=folder,
            env=python_environment() | {"OMP_NUM_THREADS": "1"},
            stdout=log,
            stderr=log,
            text=True,
        )


def has_ended(process: subprocess.Popen[str], folder: Path, within_s: float | None) -> bool:
    """Wait for a process, and raise RuntimeError if it fails."""
    try:
        code = process.wait(within_s)
    except subprocess.TimeoutExpired:
        return False
    if code:
        raise RuntimeError(f"{process.args} failed: {(folder / 'log.txt').read_text()[-2000:]}")
    return True


def total(measure: Callable[[psutil.Process], float]) -> float:
    """Add up a figure of all descendants."""
    found = 0.0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            found += measure(process)
    return found


def stream(contestant: str, size: str, quick: bool) -> Figures:
    """Measure all processes between the two pauses of the solver."""
    clock_s: dict[str, float] = {}
    peak = 0.0
    with trial_folder() as folder:
        trainer = start(folder, peer_stream.__name__, "train", contestant, size)
        solver = start(folder, peer_stream.__name__, "solve", contestant, size, int(quick))
        while not has_ended(trainer, folder, SAMPLE_S):
            has_ended(solver, folder, 0)
            peak = max(peak, total(lambda process: process.memory_full_info().pss))
            for pause in peer_stream.PAUSES:
                if (folder / pause).exists():
                    clock_s[pause] = total(lambda process: sum(process.cpu_times()[:2]))
                    (folder / pause).unlink()
        has_ended(solver, folder, None)
        report = json.loads((folder / peer_stream.REPORT).read_text())
    before_s, after_s = (clock_s[pause] for pause in peer_stream.PAUSES)
    return {
        "ms per send": 1e3 * report["send_s"],
        "CPU s per GB": (after_s - before_s) / (report["trained_bytes"] / 1e9),
        "peak MB": peak / 1e6,
    }


def ensemble(contestant: str, quick: bool) -> Figures:
    """Measure the whole job, whose processes have all been waited for at its end."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with trial_folder() as folder:
        has_ended(start(folder, peer_ensemble.__name__, contestant, int(quick)), folder, None)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {"CPU s": after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime}


def compare(
    job: str, measure: Callable[[str], Figures], contestants: list[str], rounds: int
) -> list[dict[str, Any]]:
    """Run the contestants in turns, and return a row for each median of Billow's."""
    results = [{name: measure(name) for name in contestants} for _ in range(rounds)]

    def median(name: str, unit: str) -> float:
        return float(np.median([result[name][unit] for result in results]))

    rows = []
    for name in (name for name in contestants if name != REDIS):
        for unit in results[0][name]:
            peer = (PEER, median(REDIS, unit)) if REDIS in contestants else ()
            rows.append(row(f"{job}, {name}", unit, median(name, unit), *peer))
    return rows


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three rounds, or one short round without Ray."""
    peers = [REDIS] if shutil.which("redis-server") and importlib.util.find_spec("redis") else []
    if not peers:
        Console().print("Redis is not installed, so only Billow runs.")
    rounds, own = (1, ["inline"]) if quick else (3, ["ray", "inline"])
    rows = []
    for size in peer_stream.CASES:
        rows += compare(size, partial(stream, size=size, quick=quick), own + peers, rounds)
    rows += compare("ensemble", partial(ensemble, quick=quick), ["inline", *peers], rounds)
    show("Beside a peer", rows, 2)
    return rows
