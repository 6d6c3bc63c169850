"""The table of docs/simulation-guarantees.md: however a run ends, its solver is not harmed."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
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
from workflow.streams.openpmd import bursts
from workflow.streams.sst.contact import read_contact
from workflow.streams.sst.gate import Gate
from workflow.system.processes import python_environment

pytestmark = pytest.mark.slow

EXIT_CODES = {"limit": 0, "error": 3, "SIGTERM": 130, "SIGKILL": -signal.SIGKILL}
HELD_AT = {"before the first output": 0, "during admission": 2, "in mid-stream": 30}
NO_LOCKS = """
import errno, fcntl
def refuse(*_):
    raise OSError(errno.ENOSYS, "Function not implemented")
fcntl.lockf = fcntl.flock = refuse
"""
NEVER_IDLE = """
from workflow.streams.writers import gathering
gathering.IDLE_S = 3600.0
"""
SLOW_BROADCAST = """
int MPI_Bcast(void *data, int count, MPI_Datatype type, int root, MPI_Comm ranks) {
  usleep(250000);
  return PMPI_Bcast(data, count, type, root, ranks);
}
"""


@dataclass(frozen=True)
class Solver:
    """A solver, its usual result, and a run that has finished with many steps still due."""

    is_writer: bool
    start: Callable
    result: str
    run: Path

    def start_busy(self, folder):
        """Admit readers only at outputs. A Writer otherwise does so too soon to see them wait."""
        if not self.is_writer:
            return self.start(folder)
        return start_writer(folder, env=starting_with(NEVER_IDLE, folder / "busy"))

    def assert_finishes(self, process, folder):
        assert process.wait(60) == 0, process.output()
        assert (folder / "result").read_text() == self.result


def compile_example(folder, outputs=OUTPUTS, more=""):
    if not PREFIX:
        pytest.skip("needs BILLOW_MPI_PREFIX")
    shutil.copy(EXAMPLES / "Makefile", folder)
    (folder / "heat.cpp").write_text(paced_example(EXAMPLES / "heat.cpp") + more)
    subprocess.run(
        ["make", "heat_cpp", f"PREFIX={PREFIX}"], cwd=folder, env=ENVIRONMENT, check=True
    )
    words = (2, folder / "heat_cpp", "state", "SST", outputs)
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
        with suppress(psutil.Error, ProcessLookupError):
            is_of_test = process.pid == os.getpid() or os.getsid(process.pid) == solver.pid
            if not is_of_test and str(folder / "state.gate") in [
                file.path for file in process.open_files()
            ]:
                process.kill()


def check_cell(solver, ending, moment, folder, *options):
    hold = folder / f"hold-{HELD_AT[moment]}"
    hold.touch()
    (folder / "slow").touch()
    start = solver.start_busy if moment == "during admission" else solver.start
    with start(folder) as process:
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


def test_a_reader_that_leaves_during_an_output_does_not_block_an_mpi_solver(tmp_path):
    """Rank 0 broadcasts the readers' states in each output, and then restores them from that."""
    with compile_example(tmp_path, 6, SLOW_BROADCAST)(tmp_path) as process:
        reader = streams.open_reader("sst", tmp_path / "state.sst", name="leaving", apart=True)
        with closing(reader):
            wait_until((tmp_path / "at-1").exists, process)
            time.sleep(0.05)
            reader._helper._channel.close()  # on a busy machine, the kill follows much later
            assert process.wait(30) == 0, process.output()
            assert not [*(tmp_path / "state.readers").iterdir()]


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
    with solver.start_busy(tmp_path) as process:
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


# ---------------------------------------------------------------- restarts, signals and folders


def test_the_next_job_of_a_solver_finishes_if_the_run_does_meanwhile(solver, tmp_path):
    write_config(tmp_path)
    words = ["run", "run.yaml", "--inline", "--out=run", "limits.steps_after_end=100000"]
    with start_in(tmp_path, "billow", *words) as run:
        with solver.start(tmp_path) as first:
            solver.assert_finishes(first, tmp_path)
        with solver.start(tmp_path) as second:
            wait_until(lambda: read_contact(tmp_path / "state.sst")[0], second)
            (tmp_path / "fail").touch()
            assert run.wait(90) == EXIT_CODES["error"], run.output()
            solver.assert_finishes(second, tmp_path)


def test_a_run_without_locks_warns_and_leaves_no_request(solver, tmp_path):
    (tmp_path / "hold-2").touch()
    write_config(tmp_path)
    in_job = without_locks(tmp_path) | {"PBS_JOBID": "7"}
    with solver.start_busy(tmp_path) as process:
        pass_the_rendezvous(tmp_path, process)
        with resume(solver, tmp_path, "--inline", env=in_job) as run:
            wait_until(lambda: "Waiting for that output" in run.output(), run)
            (tmp_path / "hold-2").unlink()
            assert run.wait(90) == 0, run.output()
        kill_leftovers(tmp_path, process)
        solver.assert_finishes(process, tmp_path)
    assert "state.gate cannot be locked (Function not implemented)" in run.output()


def without_locks(folder):
    """Return an environment in which locks fail, as on Lustre with `noflock`."""
    return starting_with(NO_LOCKS, folder / "site")


def starting_with(code, folder):
    """Return an environment in which every Python process first runs this code."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(code)
    environment = python_environment()
    return environment | {
        "PYTHONPATH": f"{folder}:{environment['PYTHONPATH']}",
        "PYTHONNOUSERSITE": "1",  # makes it a new interpreter, which imports that file
    }


def start_training(folder, *overrides):
    write_config(folder)
    words = ["run", "run.yaml", "--inline", "--out=run", *overrides]
    return start_in(folder, "billow", *words)


def has_read(folder):
    journal = run_file(folder / "run")
    return journal.exists() and '"stream/iteration"' in journal.read_text()


@pytest.mark.parametrize("moment", ["while it waits", "while it computes", "under a frozen run"])
def test_a_stop_signal_lets_the_solver_write_its_restart_file(moment, tmp_path):
    for name in ("handles-signals", "hold-20"):
        (tmp_path / name).touch()
    later_holds = [tmp_path / f"hold-{output}" for output in range(21, 39)]
    with start_writer(tmp_path) as solver, start_training(tmp_path) as run:
        wait_until(lambda: (tmp_path / "at-20").exists() and has_read(tmp_path), run)
        if moment == "under a frozen run":
            os.killpg(run.pid, signal.SIGSTOP)
            for hold in later_holds:
                hold.touch()
        else:
            end(run, "SIGTERM", tmp_path)
        if moment == "while it computes":
            solver.terminate()
        (tmp_path / "hold-20").unlink()
        if moment == "while it waits":
            wait_until(lambda: "stopped by SIGTERM" in solver.output(), solver)
        if moment == "under a frozen run":
            for hold in later_holds:  # fills its queue; one burst would take all outputs
                time.sleep(3 * bursts.PAUSE_S)
                hold.unlink()
        if moment != "while it computes":
            solver.terminate()
        assert solver.wait(60) == 0, solver.output()
    assert (tmp_path / "restart").exists()
    assert "stop signal" in solver.output()


def mount(stack, *words):
    if subprocess.run(["mount", *words], check=False).returncode:
        pytest.skip("needs the right to mount")
    stack.callback(subprocess.run, ["umount", "--lazy", words[-1]], check=True)


def spoil(out, fault, stack):
    if fault == "full":
        with suppress(OSError), (out / "ballast").open("wb", buffering=0) as ballast:
            while True:
                ballast.write(bytes(4096))
    elif fault == "read-only":
        mount(stack, "--bind", "--options=ro", out, out)
    else:
        shutil.rmtree(out)


@pytest.mark.parametrize("ending", ["none", "error", "SIGKILL"])
@pytest.mark.parametrize("fault", ["full", "read-only", "gone"])
def test_the_solver_finishes_whatever_becomes_of_the_folder(fault, ending, tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    (tmp_path / "hold-20").touch()
    with ExitStack() as stack:
        if fault == "full":
            mount(stack, "--types=tmpfs", "--options=size=256k", "tmpfs", out)
        solver = stack.enter_context(start_writer(tmp_path, "out/state.sst"))
        overrides = "source.contact=out/state.sst", "limits.steps_while_lost=0"
        (tmp_path / "slow").touch()
        run = stack.enter_context(start_training(tmp_path, *overrides))
        wait_until(lambda: has_read(tmp_path), run)
        spoil(out, fault, stack)
        if ending == "none":
            (tmp_path / "slow").unlink()
        else:
            end(run, ending, tmp_path)
        (tmp_path / "hold-20").unlink()
        if (fault, ending) == ("full", "SIGKILL"):
            wait_until(lambda: (tmp_path / "at-5").exists(), solver)
            (out / "state.run").unlink()
        assert solver.wait(60) == 0, solver.output()
        if ending == "none":
            assert run.wait(90) == 0, run.output()
            assert read_summary(tmp_path / "run")["frames_seen"] == OUTPUTS
    assert (tmp_path / "result").exists()
