"""A run on a solver whose small outputs travel in bursts."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import billow
from tests.support import stream_kit as kit
from tests.support.solvers import CONFIG
from workflow.streams.sst.presence import contact_text
from workflow.streams.sst.step_range import StepRange
from workflow.system.processes import python_environment

pytestmark = pytest.mark.slow

OUTPUTS = 600
SOLVER = f"""
import sys, billow, numpy as np
T = np.random.default_rng(0).normal(size=(20, 28))
with billow.Writer(sys.argv[1]) as writer:
    for output in range({OUTPUTS}):
        writer.write(output, {{"T": T}})
        T = np.roll(T, 1, 1)
"""
FAST_TRAINING = ("replay.batches_per_sample=0.1", "validation.evaluate_every=30")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start_solver(path):
    return subprocess.Popen([sys.executable, "-c", SOLVER, path], env=python_environment())


def has_written(outputs):
    return StepRange("state.sst").outputs_given(contact_text(Path("state.sst"))) >= outputs


@pytest.mark.parametrize(("inline", "readers"), [(True, 1), (False, 1), (False, 2)])
def test_the_weights_and_the_ledger_are_those_of_a_file(inline, readers):
    settings = (*FAST_TRAINING, f"transforms.count={readers}", "learners.threads=1")
    assert start_solver("state.bp5").wait() == 0
    of_file = billow.run(CONFIG, *settings, "source.contact=state.bp5", out="file", inline=True)
    with start_solver("state.sst") as solver:
        live = billow.run(CONFIG, *settings, out="live", inline=inline)
    assert solver.returncode == 0
    for key in ("weights_digest", "samples", "frames_lost", "ledger_closed"):
        assert live.summary[key] == of_file.summary[key], key


def test_a_killed_reader_loses_no_burst():
    fault = "faults=[{actor: transform-0, signal: KILL, at_step: 10}]"
    with start_solver("state.sst") as solver:
        run = billow.run(CONFIG, *FAST_TRAINING, "transforms.count=1", fault, out="live")
    assert solver.returncode == 0
    assert run.summary["ledger_closed"]
    assert run.summary["frames_produced"] == OUTPUTS
    assert run.summary["frames_lost"] == 0


@pytest.mark.parametrize("written", [OUTPUTS // 3, OUTPUTS], ids=["writing", "closing"])
@pytest.mark.parametrize(("inline", "readers"), [(True, 1), (False, 1), (False, 2)])
def test_a_stop_and_a_resume_lose_no_burst(inline, readers, written):
    settings = ("replay.batches_per_sample=1", f"transforms.count={readers}")
    Path("config.json").write_text(json.dumps(CONFIG))
    command = [sys.executable, "-m", "billow", "run", "config.json", *settings, "--out", "live"]
    with start_solver("state.sst") as solver:
        with subprocess.Popen(command + ["--inline"] * inline, env=python_environment()) as run:
            kit.wait_for(lambda: has_written(written), "the outputs")
            run.terminate()
        assert run.returncode == 130
        resumed = billow.resume("live", inline=inline).summary
    assert solver.returncode == 0
    assert resumed["ledger_closed"]
    assert resumed["frames_produced"] == OUTPUTS
    assert resumed["frames_lost"] <= readers - 1  # an output of which only one reader had a part


@pytest.mark.parametrize("saves_first", [False, True])
def test_a_dataset_that_a_signal_stops_loses_no_burst(saves_first):
    with start_solver("state.sst") as solver:
        before = signal.signal(signal.SIGUSR1, lambda *_: None)
        try:
            with billow.dataset(CONFIG, out="first") as data:
                next(batch for batch in data if has_written(OUTPUTS // 2))
                os.kill(os.getpid(), signal.SIGUSR1)
                state = data.state_dict() if saves_first else None
        finally:
            signal.signal(signal.SIGUSR1, before)
        with billow.dataset(CONFIG, out="second") as resumed:
            resumed.load_state_dict(state or data.state_dict())
            assert sum(1 for _ in resumed) > 0
    assert solver.returncode == 0
    assert resumed.summary["frames_produced"] == OUTPUTS
    assert resumed.summary["frames_lost"] == 0


def test_a_restored_dataset_reads_all_outputs_of_a_restarted_solver():
    with start_solver("state.sst") as solver:
        with billow.dataset(CONFIG, out="first") as data:
            next(batch for batch in data if has_written(OUTPUTS // 2))
        solver.kill()
    with start_solver("state.sst"), billow.dataset(CONFIG, out="second") as resumed:
        resumed.load_state_dict(data.state_dict())
        assert sum(1 for _ in resumed) > 0
    received = [run.summary["ledger"]["received"] for run in (data, resumed)]
    assert received[1] > OUTPUTS + received[0] // 2  # less what the first had only read ahead
