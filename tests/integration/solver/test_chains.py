"""In a chain of jobs, each output of the restarted solver is trained on or accounted for."""

import threading

import adios2
import numpy as np
import pytest

import billow
from tests.support.command_line import wait_until
from tests.support.solvers import OUTPUTS, start_writer, write_config
from workflow import streams
from workflow.commands.cli.app import main
from workflow.state.liveness import read_summary
from workflow.streams.sst.run_status import RunNotice, RunStatusFile

pytestmark = pytest.mark.medium

FOLLOWED = ("source.contact=state.bp5", "source.follow=true", "source.idle_timeout_s=30")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_config(tmp_path)
    return tmp_path


def field(step):
    return np.sin(np.arange(16.0) + 0.1 * step)


def write_numbered(steps):
    with billow.Writer("state.bp5") as writer:
        for step in steps:
            writer.write(step, {"T": field(step)})


def write_unnumbered(steps, mode="w"):
    with adios2.Stream("state.bp5", mode) as stream:
        for step in steps:
            stream.begin_step()
            stream.write("T", field(step), [16], [0], [16])
            stream.end_step()


def go_on(*overrides):
    assert main(["run", "run.yaml", *overrides, "--out=run", "--continue", "--inline"]) == 0
    summary = read_summary("run")
    assert summary["ledger_closed"]
    return summary


@pytest.mark.parametrize("write", [write_numbered, write_unnumbered])
@pytest.mark.parametrize("second", [range(12, 30), range(15, 30), range(15, 22)], ids=str)
def test_all_outputs_of_a_replaced_file_are_read(write, second):
    write(range(15))
    go_on(*FOLLOWED)
    write(second)
    summary = go_on(*FOLLOWED)
    assert summary["frames_seen"] == summary["frames_produced"] == 15 + len(second)
    assert summary["restarts"] == 0


def test_a_file_that_is_not_followed_is_finished_until_it_changes(capsys):
    write_numbered(range(15))
    go_on("source.contact=state.bp5")
    go_on("source.contact=state.bp5")
    assert "already finished" in capsys.readouterr().out
    write_numbered(range(15, 30))
    assert go_on("source.contact=state.bp5")["frames_seen"] == 30


def test_outputs_that_were_replaced_unread_are_an_unknown_loss():
    write_numbered(range(40))
    go_on(*FOLLOWED, "limits.max_steps=5")
    write_numbered(range(40, 50))
    summary = go_on(*FOLLOWED)
    assert summary["frames_lost"] > 0
    assert summary["frames_produced"] == summary["frames_seen"] + summary["frames_lost"] < 50
    assert summary["ledger"]["uncounted"]


def test_a_file_that_has_grown_is_read_on_in_the_same_stream():
    write_unnumbered(range(15))
    go_on(*FOLLOWED)
    write_unnumbered(range(15, 30), "a")
    assert go_on(*FOLLOWED)["frames_produced"] == 30


def test_a_run_that_starts_first_waits_for_the_file_to_be_replaced():
    write_numbered(range(15))
    go_on(*FOLLOWED)
    solver = threading.Timer(3.0, write_numbered, [range(15, 30)])
    solver.start()
    summary = go_on(*FOLLOWED)
    solver.join()
    assert summary["frames_seen"] == 30


def test_a_closed_stream_does_not_finish_a_run_but_a_limit_does(folder, capsys):
    for jobs in (1, 2):
        with start_writer(folder) as solver:
            summary = go_on()
            assert solver.wait(60) == 0
        assert summary["frames_seen"] == jobs * OUTPUTS
    limit = f"limits.max_steps={summary['training_steps'] + 3}"
    with start_writer(folder) as solver:
        go_on(limit)
        assert solver.wait(60) == 0
    assert "already finished" not in capsys.readouterr().out
    go_on(limit)
    assert "already finished" in capsys.readouterr().out
    assert (
        main(["submit", "run.yaml", limit, "--slurm", "--no-check", "--out=run", "--continue"]) == 0
    )
    assert "Nothing was submitted" in capsys.readouterr().out


def test_a_new_run_gets_every_output_despite_the_notice_of_a_finished_one(folder):
    RunStatusFile("state.sst").write(RunNotice(returns=False, why="the run has finished"))
    with start_writer(folder) as solver:
        wait_until(lambda: "waiting for a run to connect" in solver.output(), solver)
        summary = go_on()
    assert summary["frames_seen"] == summary["frames_produced"] == OUTPUTS


def test_deleting_the_notice_ends_the_wait_for_a_resume(folder):
    notice = RunStatusFile("state.sst")
    with start_writer(folder) as solver:
        reader = streams.open_reader("sst", folder / "state.sst", name="a", apart=True)
        wait_until((folder / "at-1").exists, solver)
        notice.write(RunNotice(returns=True, why="the run was stopped"))
        reader.close()
        advice = f"stopped. To go on without it, delete {folder / 'state.run'}"
        wait_until(lambda: advice in solver.output(), solver)
        notice.remove()
        assert solver.wait(60) == 0
