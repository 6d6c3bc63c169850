"""A run whose live stream has ended finishes its steps without a writer, but accepts one."""

import signal
from contextlib import ExitStack

import pytest

import billow
from tests.support.solvers import OUTPUTS, start_writer, write_config
from workflow.driver.conclusion import Conclusion
from workflow.driver.run import Run

pytestmark = pytest.mark.medium

AFTER_END = "limits.steps_after_end=20"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_config(tmp_path)
    return tmp_path


def train(folder, *overrides, out="run", stop_if=lambda run: False):
    def report(run):
        if stop_if(run) and not run.stop_asked:
            run.ask_to_stop(signal.SIGTERM)

    with pytest.MonkeyPatch.context() as patch, start_writer(folder) as solver:
        patch.setattr(Run, "_report", report)
        run = billow.run("run.yaml", AFTER_END, *overrides, out=out, inline=True)
        assert solver.wait(60) == 0
    return run.summary


def test_outputs_that_wait_for_replay_survive_a_stop(folder):
    slow = "replay.batches_per_sample=20", "transforms.prefetch=100"
    whole = train(folder, *slow, out="whole")
    stopped = train(folder, *slow, stop_if=lambda run: run.ingest.over() and run.ingest.ready)
    assert stopped["training_steps"] < whole["training_steps"] - 40
    summary = billow.resume("run", inline=True).summary
    for key in ("status", "training_steps", "samples", "frames_lost"):
        assert summary[key] == whole[key]


def test_final_weights_without_their_checkpoint_take_no_further_step(folder, monkeypatch):
    def abort(conclusion):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Conclusion, "carry_out", abort)
        with pytest.raises(KeyboardInterrupt):
            train(folder)
    struck = billow.load_run("run").summary
    assert struck["checkpoint"]["incomplete"]
    summary = billow.resume("run", inline=True).summary
    assert (summary["status"], summary["training_steps"]) == ("ended", struck["training_steps"])


def test_the_next_simulation_of_a_chain_is_still_read(folder):
    train(folder, "limits.steps_after_end=10000000", stop_if=lambda run: run.feed.pacing.has_ended)

    def report(run):
        if not solvers and run.training.steps > first_step + 5:
            solvers.append(stack.enter_context(start_writer(folder)))
        if run.ingest.over() and not run.stop_asked:
            run.ask_to_stop(signal.SIGTERM)

    solvers, first_step = [], billow.load_run("run").summary["training_steps"]
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(Run, "_report", report)
        summary = billow.resume("run", "transforms.prefetch=100", inline=True).summary
        assert solvers[0].wait(60) == 0
    assert summary["frames_seen"] == 2 * OUTPUTS
