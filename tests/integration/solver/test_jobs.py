"""A job and the solver that it starts. Stand-ins for Slurm's commands run both on this host."""

import os
import signal
import sys

import pytest

from tests.support.command_line import wait_for_event, wait_until
from tests.support.solvers import OUTPUTS, WRITER, start_in, write_config
from workflow.commands.cli.app import main
from workflow.state.checkpoint import ends_diverged
from workflow.state.journal import read_journal
from workflow.state.liveness import read_summary
from workflow.system.processes import python_environment

pytestmark = [pytest.mark.slow, pytest.mark.no_forks]

SLURM = {
    "sbatch": "echo 7",
    "squeue": 'case "$*" in *%T*) '
    'echo "$SLURM_JOB_ID|RUNNING|localhost|1:00|$PWD/run/job/job.sbatch";; '
    "*) echo localhost;; esac",
    "scontrol": '[ "$1" != requeue ] || touch requeued; echo localhost',
    "srun": 'while [[ $1 == --* ]]; do shift; done; exec "$@"',
}
WAITS = "Waiting for the simulation to finish"


@pytest.fixture
def job(tmp_path, monkeypatch):
    (tmp_path / "bin").mkdir()
    for name, text in SLURM.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    write_config(tmp_path)

    def submit_and_start(*options, solver=WRITER):
        (tmp_path / "solver.py").write_text(solver)
        words = [
            "submit",
            "run.yaml",
            *options,
            "--slurm",
            "--no-check",
            "--interface=lo",
            "--out=run",
        ]
        assert main([*words, f"--simulation={sys.executable} solver.py"]) == 0
        return start_script(tmp_path)

    return submit_and_start


def kill_driver(run):
    start = next(event for event in read_journal(run) if event["event"] == "run/start")
    os.kill(start["pid"], signal.SIGKILL)


def start_script(folder):
    inside = python_environment() | {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "localhost"}
    return start_in(folder, "log", command=["bash", "run/job/job.sbatch"], env=inside)


def test_the_solver_finishes_after_a_limit_also_across_a_requeue(job, tmp_path, capsys):
    (tmp_path / "hold-30").touch()
    with job("limits.max_steps=3") as first:
        wait_until(lambda: WAITS in first.output(), first)
        first.send_signal(signal.SIGUSR1)
        first.wait(60)
    assert "the job lets it finish" in capsys.readouterr().out
    assert "the job lets it finish" in first.output()
    assert (tmp_path / "requeued").exists(), first.output()
    (tmp_path / "hold-30").unlink()
    with start_script(tmp_path) as second:
        assert second.wait(120) == 0, second.output()
    assert (tmp_path / "result").exists()


def test_a_solver_that_opens_its_stream_after_an_error_finishes(job, tmp_path):
    (tmp_path / "hold-open").touch()
    ignoring_notices = WRITER.replace("with billow", "os.remove('state.run')\nwith billow")
    with job("learners.model.network.use=missing:Network", solver=ignoring_notices) as process:
        wait_until(lambda: WAITS in process.output(), process)
        (tmp_path / "hold-open").unlink()
        assert process.wait(120) == 2, process.output()
    assert (tmp_path / "result").exists()


def test_a_flag_stops_the_solver_instead(job, tmp_path, capsys):
    (tmp_path / "hold-30").touch()
    with job("limits.max_steps=3", "--stop-simulation") as process:
        assert process.wait(120) == 0, process.output()
    assert "the job stops it" in capsys.readouterr().out
    assert "the job stops it" in process.output()
    assert "Stopping the simulation" in process.output()


def test_a_solver_may_start_slowly_and_outlives_the_driver(job, tmp_path):
    (tmp_path / "hold-open").touch()
    (tmp_path / "hold-20").touch()
    counting = f"print('started', flush=True)\n{WRITER}"
    with job(
        "source.stream.open_timeout_s=1", "learners.checkpoint_every=5", solver=counting
    ) as process:
        wait_until(lambda: "the simulation has not opened state.sst" in process.output(), process)
        (tmp_path / "hold-open").unlink()
        wait_for_event("checkpoint/written", tmp_path / "run", process)
        kill_driver(tmp_path / "run")
        wait_until(lambda: "Starting again" in process.output(), process)
        (tmp_path / "hold-20").unlink()
        assert process.wait(180) == 0, process.output()
    assert (tmp_path / "run/job/simulation.log").read_text().count("started") == 1
    assert read_summary(tmp_path / "run")["frames_produced"] == OUTPUTS


def test_a_solver_that_dies_fails_the_job_without_a_timeout(job):
    with job("source.stream.open_timeout_s=3000", solver="raise SystemExit('no mesh')") as process:
        assert process.wait(120) == 3
    assert "exited with code 1 before the run could open" in process.output()
    assert "no mesh" in process.output()


def test_a_restart_that_slurm_refuses_does_not_end_the_solver(job, tmp_path):
    (tmp_path / "hold-20").touch()
    with job() as process:
        wait_for_event("stream/iteration", tmp_path / "run", process)
        for name in ("scontrol", "squeue"):
            (tmp_path / "bin" / name).write_text("#!/bin/bash\nexit 1\n")
        kill_driver(tmp_path / "run")
        wait_until(lambda: WAITS in process.output(), process)
        (tmp_path / "hold-20").unlink()
        assert process.wait(120) == 3, process.output()
    assert (tmp_path / "result").exists()


def test_a_diverged_run_fails_its_job_and_is_not_requeued(job, tmp_path, capsys):
    growing = "{use: 'tests.support.user_code:Exploding', lr: 0.01, after: 0, factor: 1}"
    settings = f"learners.optimizer={growing}", "limits.steps_after_end=10000000"
    with job(*settings) as process:
        wait_until(lambda: (tmp_path / "result").exists(), process)
        wait_until(lambda: ends_diverged(tmp_path / "run"), process)
        process.send_signal(signal.SIGUSR1)
        assert process.wait(120) == 3, process.output()
    assert not (tmp_path / "requeued").exists()
    capsys.readouterr()
    main(["status", "run"])
    assert "The run diverged" in capsys.readouterr().out
