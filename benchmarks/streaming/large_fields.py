"""Stream large 3-D fields live into a run on Ray, beside a bare ADIOS2 reader that keeps them.

An output has 8 or 64 boxes. The chain and the patches are those of `billow init`, with windows of
five frames, and training is almost free. The rate is the writer's: from output 16 of 40 on, or over
the second half of a steady stream of 300.
Memory is the fall in the machine's available memory, writer included, so the machine must be
otherwise idle.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import yaml

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from workflow.commands.suggestion.config_text import ASSEMBLE, Training, render_block
from workflow.commands.suggestion.reach import Travel
from workflow.commands.suggestion.suggest_fields import storage_settings
from workflow.driver.planning.recipe import UNROLL
from workflow.state.journal import read_journal
from workflow.streams.adios.engine import adios2
from workflow.system.processes import python_environment

HERE = "benchmarks.streaming.large_fields"
OUTPUTS, WARM_UP, BOXES, PLANE = 40, 16, 8, (256, 256)
SMALL, LARGE = 128, 1280  # planes of an output: 32 and 320 MiB
BUDGET_MB = 4096
SETTLE_S = 3.0  # for the system to free the object store of the previous run


class Case(NamedTuple):
    outputs: int = OUTPUTS
    untimed: int = WARM_UP
    kept: int = OUTPUTS  # by the bare reader
    unit_si: float = 1.0
    fill: str = ""  # the value of a quarter of the cells
    boxes: int = BOXES


SHORT = Case()
STEADY = Case(outputs=300, untimed=151, kept=16)
VARIANTS = {
    "a unitSI": STEADY._replace(unit_si=3.7),
    "a mask of NaN": STEADY._replace(fill="nan"),
    "a fill value": STEADY._replace(fill="-9999"),
}


@contextmanager
def stream(mode: str, interface: str) -> Iterator[Any]:
    io = (owner := adios2.Adios()).declare_io("io")
    io.set_engine("SST")
    limits = {"QueueLimit": "2", "OpenTimeoutSecs": "120"}
    io.set_parameters(limits | {"DataTransport": "WAN", "NetworkInterface": interface})
    with adios2.Stream(io, "live", mode) as opened:
        yield opened
    del owner


def write(planes: int, interface: str = "lo", case: Case = SHORT) -> None:
    """Write the outputs, and print the seconds per MB."""
    shape, depth, times = (planes, *PLANE), planes // case.boxes, []
    field = np.random.default_rng(0).standard_normal(shape, np.float32)
    if case.fill:
        field[:, : PLANE[0] // 4] = float(case.fill)
    with stream("w", interface) as out:
        for output in range(case.outputs):
            out.begin_step()
            if output == 0 and case.unit_si != 1:
                out.write_attribute("u/unitSI", case.unit_si)
            for z in range(0, planes, depth):
                out.write("u", field[z : z + depth], shape, [z, 0, 0], [depth, *PLANE])
            out.end_step()
            times.append(time.perf_counter())
    timed_s = times[-1] - times[case.untimed - 1]
    print(timed_s / (case.outputs - case.untimed) / (field.nbytes / 1e6))


def read(case: Case = SHORT) -> None:
    with stream("r", "lo") as source:
        kept = deque((source.read("u") for _ in source.steps()), case.kept)
    assert len(kept) == case.kept


def config(contact: str = "live.sst") -> dict[str, Any]:
    """Return a config in which each box is a sample, for the benchmarks that share the writer."""
    window = {"use": "transforms.fields:NextStep", "records": ["u"], "history": 4}
    network = {"use": "benchmarks.training.feed:LastChannel"}
    return {
        "source": {"contact": contact},
        "transforms": {"count": 1, "chain": [window]},
        "replay": {"batch_size": 2, "reservoir": 100, "batches_per_sample": 0.02},
        "learners": {
            "count": 1,
            "optimizer": {"use": "torch.optim:AdamW"},
            "model": {"use": "learners.supervised:Supervised", "network": network},
        },
    }


def config_of_init(planes: int = SMALL) -> dict[str, Any]:
    """Return the same with the chain, the patches and the replay buffer of `billow init`."""
    grid = (planes, *PLANE)
    window = {"use": "transforms.fields:NextStep", "records": ["u"], "unroll": UNROLL}
    patch = {"use": "transforms.fields:Patch", "size": Travel(grid).patch_size()}
    storage = storage_settings(
        math.prod(grid),
        window,
        Training(validation={}, batch_size=2, patch=Travel(grid).patch_size()),
    )
    training = {"batch_size": 2, "batches_per_sample": 0.16, "augment": [patch]}
    return config() | {
        "transforms": {"count": 1, "chain": [ASSEMBLE, window]},
        "replay": training | yaml.safe_load(render_block("storage", storage=storage)),
    }


def member(seed: int) -> Iterator[dict[str, Any]]:
    """A generator of a quarter of the outputs."""
    field = np.random.default_rng(seed).standard_normal((SMALL, *PLANE), np.float32)
    for _ in range(OUTPUTS // 4):
        yield {"u": field}


def ensemble() -> tuple[float, float]:
    """Return the milliseconds per MB of four members, two at a time, and the driver's GB."""
    source = {"producer": {"use": f"{HERE}:member"}, "ensemble": {"members": 4, "concurrency": 2}}
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).joinpath("c.yaml").write_text(
            json.dumps(config_of_init() | {"source": source})
        )
        call([sys.executable, "-m", "billow", "run", "c.yaml", "--out", "run"], folder=folder)
        times = [e["t"] for e in read_journal(folder / "run") if e["event"] == "stream/iteration"]
        summary = json.loads((folder / "run/summary.json").read_text())
    assert summary["ledger_closed"]
    cost = (times[-1] - times[WARM_UP - 1]) / (OUTPUTS - WARM_UP) / (data_gb(SMALL) / OUTPUTS)
    return cost, summary["peak_memory_bytes"]["driver"] / 1e9


def python(code: str) -> list[str]:
    """Return a command that runs a function of this module."""
    return [sys.executable, "-c", f"from {HERE} import *; {code}"]


def data_gb(planes: int) -> float:
    return 4e-9 * OUTPUTS * planes * math.prod(PLANE)


@contextmanager
def memory_taken() -> Iterator[list[float]]:
    """Yield a list whose item is the largest fall in available memory so far, in GB."""
    time.sleep(SETTLE_S)
    first, taken, done = psutil.virtual_memory().available, [0.0], threading.Event()

    def watch() -> None:
        while not done.wait(0.2):
            taken[0] = max(taken[0], (first - psutil.virtual_memory().available) / 1e9)

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield taken
    finally:
        done.set()


def beside_writer(command: Sequence[str], planes: int, folder: Path, case: Case = SHORT) -> float:
    """Run a reader, and return the writer's milliseconds per MB."""
    options: dict[str, Any] = {"cwd": folder, "text": True, "env": python_environment()}
    with subprocess.Popen(
        python(f"write({planes}, case={case})"), stdout=subprocess.PIPE, **options
    ) as writer:
        try:
            call(command, folder=folder)
            return 1e3 * float(writer.communicate(timeout=60)[0].split()[-1])
        finally:
            writer.kill()


def billow(planes: int, *overrides: str, case: Case = SHORT) -> tuple[float, float, float]:
    """Return the milliseconds per MB, and the GB taken in all and by the driver."""
    with tempfile.TemporaryDirectory() as name, memory_taken() as taken:
        (folder := Path(name)).joinpath("c.yaml").write_text(json.dumps(config_of_init(planes)))
        command = [sys.executable, "-m", "billow", "run", "c.yaml", *overrides, "--out", "run"]
        cost = beside_writer(command, planes, folder, case)
        summary = json.loads((folder / "run/summary.json").read_text())
    assert summary["ledger_closed"]
    assert not summary["frames_lost"]
    return cost, taken[0], summary["peak_memory_bytes"]["driver"] / 1e9


def bare_reader(case: Case) -> float:
    with tempfile.TemporaryDirectory() as name:
        return beside_writer(python(f"read({case})"), SMALL, Path(name), case)


def against_bare_reader(boxes: int) -> dict[str, Any]:
    """Return the one of three rounds of a long stream that has the median ratio."""
    case = STEADY._replace(boxes=boxes)
    name = f"steady stream, {boxes} boxes"
    rounds = []
    for _ in range(3):
        bare = bare_reader(case)
        rounds.append(row(name, "ms per MB", billow(SMALL, case=case)[0], "bare SST reader", bare))
    return sorted(rounds, key=lambda one: one["ratio"])[1]


def steady() -> list[dict[str, Any]]:
    """Return the rate of a long stream, and what units and masks add to it."""
    rows = [against_bare_reader(boxes) for boxes in (BOXES, 64)]
    plain = rows[0]["billow"]
    for name, case in VARIANTS.items():
        cost = billow(SMALL, case=case)[0]
        rows.append(row(f"steady stream with {name}", "ms per MB", cost, "without", plain))
    return rows


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return rate and memory for 32 MiB outputs and, unless `quick`, for 320 MiB."""
    bare = bare_reader(SHORT)
    cost, memory, driver = billow(SMALL)
    rows = [
        row("32 MiB outputs", "ms per MB", cost, "bare SST reader", bare),
        row("32 MiB outputs, memory", "GB", memory, "the data", data_gb(SMALL)),
        row("32 MiB outputs, driver", "GB", driver),
    ]
    if not quick:
        rows += steady()
        members, driver = ensemble()
        rows += [
            row("32 MiB outputs of an ensemble", "ms per MB", members, "bare SST reader", bare),
            row("32 MiB outputs of an ensemble, driver", "GB", driver),
        ]
        large, memory, driver = billow(LARGE, f"replay.memory_mb={BUDGET_MB}")
        rows += [
            row("320 MiB outputs", "ms per MB", large, "32 MiB outputs", cost),
            row("320 MiB outputs, memory", "GB", memory, "the budget", BUDGET_MB * 2**20 / 1e9),
            row("320 MiB outputs, driver", "GB", driver),
        ]
    show("Large fields", rows, 2)
    return rows
