"""However a run and its solver are interrupted, received plus lost outputs are those written."""

import json
import signal
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support import stream_kit as kit
from tests.support.command_line import started
from workflow.system.processes import python_environment

pytestmark = pytest.mark.slow

SOLVER = """
import contextlib, os, time, billow, numpy as np
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor() as pool:
    writers = list(pool.map(lambda name: billow.Writer(name, **{options}), {streams}))
for output in range({first}, {end}):
    u = np.sin(np.arange({cells}.0) + 0.1 * output)
    changing = {{"probe": u}} if {changes} and output % 7 == 0 else {{}}
    step = output * (output + 3)
    for writer, fields in zip(writers, [{{"u": u, **changing}}, {{"v": -u}}]):
        writer.write(step, fields)
    time.sleep({pause_s})
if {dies}:
    os.kill(os.getpid(), 9)
with ThreadPoolExecutor() as pool:
    list(pool.map(billow.Writer.close, writers))
"""
STAGE = """
import json, os, pathlib, time

def interrupt(frame):
    file = pathlib.Path("interruptions")
    due = json.loads(file.read_text())
    if due and frame.iteration >= due[0][0] * (due[0][0] + 3):
        file.write_text(json.dumps(due[1:]))
        time.sleep(0.5)  # the solver gets ahead
        os.kill(int(pathlib.Path("pid").read_text()), due[0][1])
    return frame
"""
CONFIG = {
    "source": {"contact": "u.sst", "on_lost": "wait"},
    "transforms": {
        "count": 1,
        "chain": [
            {"use": "stage:interrupt", "records": ["u"]},
            {"use": "transforms.fields:Channels", "records": ["u"], "name": "input"},
            {"use": "transforms.fields:Channels", "records": ["u"], "name": "target"},
        ],
    },
    "replay": {"batch_size": 2, "batches_per_sample": 0.2},
    "diagnosis": {"enabled": False},
    "learners": {
        "count": 1,
        "checkpoint_every": 5,
        "model": {"use": "learners.supervised:Supervised", "network": {"use": "torch.nn:PReLU"}},
        "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
    },
}
DEFAULTS = {
    "streams": ["u.sst"],
    "options": {},
    "cells": 16,
    "changes": False,
    "pause_s": 0.0,
    "first": 0,
    "dies": False,
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(json.dumps(CONFIG))
    Path("stage.py").write_text(STAGE)


def ledger_of(jobs, interruptions, *arguments):
    """Run the solver's jobs in turn, and resume the run after each (output, signal)."""
    Path("interruptions").write_text(json.dumps(interruptions))
    for number, job in enumerate(jobs):
        Path(f"job{number}.py").write_text(SOLVER.format(**DEFAULTS | job))
    chain = "; ".join(f"{sys.executable} job{number}.py" for number in range(len(jobs)))
    arguments = "run", "run.yaml", "--out=run", "--continue", *arguments
    options = {"cwd": Path.cwd(), "env": python_environment()}
    for name in ("solver", "driver"):
        Path(name).mkdir()
    with started(Path("solver"), command=["sh", "-c", chain], **options) as solver:
        for _ in range(len(interruptions) + 1):
            with started(Path("driver"), *arguments, **options) as run:
                Path("pid").write_text(str(run.pid))
                assert run.wait(2 * kit.PATIENCE_S) in (0, 130, -9), run.output()
        assert solver.wait(kit.PATIENCE_S) == 0
    summary = json.loads(Path("run/summary.json").read_text())
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert "uncounted" not in summary["ledger"]
    return summary["ledger"]


@pytest.mark.parametrize("seed", [0, 1, 4])
def test_random_stops_and_kills_leave_no_output_uncounted(seed):
    rng = np.random.default_rng(seed)
    pace = {
        "options": {"engine_parameters": {"QueueLimit": str(rng.choice([1, 2, 16]))}},
        "pause_s": rng.choice([0.0, 0.01]),
        "changes": rng.random() < 0.5,
    }
    death = int(rng.integers(150, 450))
    jobs = [{**pace, "end": death, "dies": True}, {**pace, "first": death, "end": 600}]
    outputs = np.sort(rng.choice(np.arange(60, 500, 20), 3, replace=False))
    signals = rng.permutation([signal.SIGTERM, signal.SIGKILL, signal.SIGKILL])
    ledger = ledger_of(jobs, np.transpose([outputs, signals]).tolist(), "--inline")
    assert ledger["received"] + ledger["lost"] == ledger["produced"] == 600


@pytest.mark.parametrize(
    ("job", "settings"),
    [
        ({"changes": True, "options": {"engine_parameters": {"QueueLimit": "16"}}}, ["--inline"]),
        ({"cells": 2**19, "end": 40}, ["--inline"]),  # too large for a burst
        ({}, ["transforms.count=2", "source.record=true"]),
        ({"streams": ["u.sst", "v.sst"]}, ["source.secondary_streams.v.contact=v.sst"]),
    ],
    ids=["long queue", "large outputs", "recorder on Ray", "secondary stream"],
)
def test_a_stop_loses_nothing(job, settings):
    job = {"end": 300} | job
    stops = [(job["end"] // 3, signal.SIGTERM), (job["end"] - 1, signal.SIGTERM)]
    ledger = ledger_of([job], stops, *settings)
    assert ledger["received"] == ledger["transformed"] == ledger["produced"] == job["end"]


def test_outputs_that_a_solver_does_not_keep_are_counted():
    job = {"end": 1500, "pause_s": 0.02, "options": {"wait": False}}
    ledger = ledger_of([job], [(40, signal.SIGTERM)], "--inline")
    assert ledger["lost"] > 0
    assert ledger["received"] + ledger["lost"] == ledger["produced"] == 1500
