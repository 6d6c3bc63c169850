"""The table of docs/simulation-guarantees.md: however a run ends, its solver is not harmed."""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import psutil
import pytest

import billow
from tests.integration.test_compiled import ENVIRONMENT, EXAMPLES, MPIRUN, PREFIX
from tests.support.command_line import wait_until
from tests.support.solvers import OUTPUTS, paced_example, start_in, start_writer, write_config
from workflow import streams
from workflow.state.journal import run_file
from workflow.state.liveness import read_summary
from workflow.streams.sst.contact import read_contact
from workflow.streams.sst.gate import Gate
from workflow.utils.processes import python_environment

pytestmark = pytest.mark.slow

EXIT_CODES = {"limit": 0, "error": 3, "SIGTERM": 130, "SIGKILL": -signal.SIGKILL}
HELD_AT = {"before the first output": 0, "during admission": 2, "in mid-stream": 30}


@dataclass(frozen=True)
class Solver:
    """A solver, its usual result, and a run that has finished with many steps still due."""

    is_writer: bool
    start: Callable
    result: str
    run: Path

    def assert_finishes(self, process, folder):
        assert process.wait(60) == 0, process.output()
        assert (folder / "result").read_text() == self.result


def compile_example(folder):
    if not PREFIX:
        pytest.skip("needs BILLOW_MPI_PREFIX")
    shutil.copy(EXAMPLES / "Makefile", folder)
    (folder / "heat.cpp").write_text(paced_example(EXAMPLES / "heat.cpp"))
    subprocess.run(
        ["make", "heat_cpp", f"PREFIX={PREFIX}"], cwd=folder, env=ENVIRONMENT, check=True
    )
    words = (2, folder / "heat_cpp", "state", "SST", OUTPUTS)
    return lambda place: start_in(place, "solver", *words, command=MPIRUN, env=ENVIRONMENT)


@pytest.fixture(scope="module", params=["Writer", "MPI"])
def solver(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("solver")
    is_writer = request.param == "Writer"
    start = start_writer if is_writer else compile_example(folder)
    write_config(folder)

    def train(*words):
        with (
            start(folder) as process,
            start_in(folder, "billow", "run", "run.yaml", "--inline", *words) as run,
        ):
            assert run.wait(120) == 0, run.output()
            assert process.wait(60) == 0, process.output()
        return (folder / "result").read_text()

    result = train("--out=whole")
    train("--out=run", "replay.batches_per_sample=1000", "limits.max_steps=2")
    return Solver(is_writer, start, result, folder / "run")


def resume(solver, folder, *options, name="run", steps=200, **how):
    words = ["run", "--resume", solver.run, f"--out={name}", f"limits.max_steps={steps}"]
    words.append(f"source.contact={folder}/state.sst")
    return start_in(folder, f"log-{name}", *words, *options, **how)


def pass_the_rendezvous(folder, process):
    """Leave the solver computing between two outputs, without a reader."""
    streams.open_reader("sst", folder / "state.sst", name="earlier", apart=True).close()
    wait_until((folder / "at-2").exists, process)


def has_reached(moment, folder):
    if moment == "during admission":
        return Gate(folder / "state.sst").has_waiting_readers()
    if moment == "before the first output":
        return (folder / "at-0").exists()
    journal = run_file(folder / "run")
    since_resume = journal.read_text().split('"run/start"')[2:] if journal.exists() else []
    return any('"stream/iteration"' in text for text in since_resume)


def end(run, ending, folder):
    if ending == "limit":
        (folder / "slow").unlink()
    elif ending == "error":
        (folder / "fail").touch()
    else:
        os.killpg(run.pid, signal.Signals[ending])
    assert run.wait(90) == EXIT_CODES[ending], run.output()
    (folder / "slow").unlink(missing_ok=True)


def kill_leftovers(folder, solver):
    """Kill the readers' processes, as the end of their job would."""
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            is_of_test = process.pid in (os.getpid(), solver.pid)
            if not is_of_test and str(folder / "state.gate") in [
                file.path for file in process.open_files()
            ]:
                process.kill()


def check_cell(solver, ending, moment, folder, *options):
    hold = folder / f"hold-{HELD_AT[moment]}"
    hold.touch()
    (folder / "slow").touch()
    with solver.start(folder) as process:
        if moment == "during admission":
            pass_the_rendezvous(folder, process)
        with resume(solver, folder, *options) as run:
            wait_until(lambda: has_reached(moment, folder), run)
            end(run, ending, folder)
        if ending in ("limit", "error"):
            assert "goes on without this run" in run.output()
        if solver.is_writer:
            kill_leftovers(folder, process)
        hold.unlink()
        if solver.is_writer and ending.startswith("SIG"):
            wait_until(lambda: "to be resumed. To go on without it" in process.output(), process)
            with resume(solver, folder, "--inline", name="again") as again:
                assert again.wait(90) == 0, again.output()
            assert "a run has connected" in process.output()
        solver.assert_finishes(process, folder)


@pytest.mark.parametrize("moment", HELD_AT)
@pytest.mark.parametrize("ending", EXIT_CODES)
def test_the_solver_finishes_or_says_that_it_awaits_the_resume(solver, ending, moment, tmp_path):
    check_cell(solver, ending, moment, tmp_path, "--inline")


@pytest.mark.parametrize(("ending", "moment"), [("SIGTERM", "during admission")])
def test_the_same_holds_for_two_readers_on_ray(solver, ending, moment, tmp_path):
    check_cell(solver, ending, moment, tmp_path, "transforms.count=2")


@pytest.mark.parametrize("ending", ["limit", "error"])
def test_a_run_that_never_connects_releases_a_solver_that_opens_its_stream(
    solver, ending, tmp_path
):
    if ending == "limit":  # it has finished already
        folder = solver.run.parent
        (folder / "result").unlink()
        words = ["run/config.yaml", "--out=run", "--continue"]
    else:
        folder = tmp_path
        write_config(folder)
        with billow.Writer(folder / "other.bp5") as writer:
            writer.write(0, {"other": np.zeros(4)})
        words = ["run.yaml", "--out=run", "validation.data=[other.bp5]"]
    with solver.start(folder) as process:
        wait_until(lambda: read_contact(folder / "state.sst")[0], process)
        with start_in(folder, "billow", "run", *words, "--inline") as run:
            assert run.wait(90) == EXIT_CODES[ending], run.output()
        solver.assert_finishes(process, folder)


def test_a_run_in_a_batch_job_stays_while_its_end_would_crash_the_solver(solver, tmp_path):
    (tmp_path / "hold-2").touch()
    in_job = python_environment() | {"PBS_JOBID": "7"}
    with solver.start(tmp_path) as process:
        pass_the_rendezvous(tmp_path, process)
        with resume(solver, tmp_path, "--inline", env=in_job) as run:
            if not solver.is_writer:
                wait_until(lambda: "Waiting for that output" in run.output(), run)
                assert read_summary(tmp_path / "run")["training_steps"] == 200
                (tmp_path / "hold-2").unlink()
            assert run.wait(90) == 0, run.output()
        kill_leftovers(tmp_path, process)
        (tmp_path / "hold-2").unlink(missing_ok=True)
        solver.assert_finishes(process, tmp_path)


def test_admission_outlasts_every_timeout_and_is_shown(solver, tmp_path):
    (tmp_path / "hold-2").touch()
    write_config(tmp_path)
    short = [f"source.stream.{name}_timeout_s=1" for name in ("open", "idle", "lost")]
    with solver.start(tmp_path) as process:
        pass_the_rendezvous(tmp_path, process)
        with start_in(
            tmp_path, "billow", "run", "run.yaml", "--inline", "--out=run", *short
        ) as run:
            wait_until(lambda: "Still waiting" in run.output(), run)
            with start_in(tmp_path, "status", "status", "run") as status:
                assert status.wait(60) == 0
            assert "admits the readers at its next output (for " in status.output()
            (tmp_path / "hold-2").unlink()
            assert run.wait(90) == 0, run.output()
        solver.assert_finishes(process, tmp_path)
    assert read_summary(tmp_path / "run")["iterations"] >= OUTPUTS - 3
