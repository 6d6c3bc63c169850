"""The C, C++ and Fortran examples, built against an ADIOS2 with MPI and run on several ranks."""

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.support.command_line import started, wait_until
from workflow import streams
from workflow.commands.cli.app import main
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.config.loader import load_config
from workflow.data.tiles import tiled
from workflow.streams.sst.generations import older_environment
from workflow.streams.status import OVER

PREFIX = os.environ.get("BILLOW_MPI_PREFIX", "")
EXAMPLES = Path(billow.__file__).parents[1] / "examples/compiled"
ENVIRONMENT = os.environ | {"PATH": f"{PREFIX}/bin:{os.environ['PATH']}", "ADIOS2_IP": "127.0.0.1"}
# Shared memory only, and more ranks than cores.
MPIRUN = [
    f"{PREFIX}/bin/mpirun",
    *["--allow-run-as-root", "--oversubscribe", "--bind-to", "none"],
    *["--mca", "pml", "ob1", "--mca", "osc", "^ucx", "--mca", "btl", "self,sm"],
    *["--mca", "mpi_yield_when_idle", "1", "-n"],
]
OUTPUTS = 24

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not PREFIX, reason="needs BILLOW_MPI_PREFIX")]


def solution():
    y, x = np.indices((20, 28))
    outputs = [300 + 20 * np.sin(2 * np.pi * x / 28) + 10 * np.cos(4 * np.pi * y / 20)]
    while len(outputs) <= 5 * OUTPUTS:
        u = outputs[-1]
        laplacian = sum(np.roll(u, shift, axis) for shift in (1, -1) for axis in (0, 1)) - 4 * u
        outputs.append(u + 0.25 * (0.1 * laplacian - 0.5 * (u - np.roll(u, 1, 1))))
    return np.array(outputs[::5])


def mpirun(folder, *arguments):
    return started(folder, *map(str, arguments), command=MPIRUN, cwd=folder, env=ENVIRONMENT)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The programs, a file from the Fortran one, and the config that was generated from it."""
    folder = shutil.copytree(EXAMPLES, tmp_path_factory.mktemp("compiled"), dirs_exist_ok=True)
    subprocess.run(["make", f"PREFIX={PREFIX}"], cwd=folder, env=ENVIRONMENT, check=True)
    with mpirun(folder, 3, "./heat_fortran", "heat.bp", "BP5", OUTPUTS) as solver:
        assert solver.wait(60) == 0, solver.output()
    (folder / "heat.yaml").write_text(suggest_config(take_inventory(folder / "heat.bp")))
    return folder


@pytest.mark.parametrize(("program", "ranks"), [("heat_cpp", 4), ("heat_fortran", 3)])
def test_the_stream_has_the_solution_with_one_box_per_rank(folder, program, ranks):
    layout, frames = load_config(folder / "heat.yaml").source.layout, []
    with mpirun(folder, ranks, f"./{program}", program, "SST", OUTPUTS) as solver:
        wait_until((folder / f"{program}.sst").exists, solver)
        assert not (folder / f"{program}.sst").stat().st_mode & 0o077
        reader = streams.open_reader("sst", folder / program, name="a", layout=layout, apart=True)
        while reader.state() not in OVER:
            if (arrival := reader.poll()) is None:
                time.sleep(0.01)
                continue
            assert len(arrival.boxes) == ranks
            frames += arrival.read(tiled(arrival, {"x": 1}).boxes, ["T"])
            arrival.release()
        reader.close()
        assert solver.wait(60) == 0, solver.output()
    assert [(f.iteration, f.time_s) for f in frames] == [(5 * n, 1.25 * n) for n in range(OUTPUTS)]
    np.testing.assert_allclose([f.arrays["T"] for f in frames], solution()[:-1], rtol=1e-12)
    assert frames[-1].parameters == {"alpha": 0.1}


@pytest.fixture(scope="module")
def run(folder, ray_session):
    """A run on Ray that was trained on the stream of the C++ program."""
    with mpirun(folder, 4, "./heat_cpp", "training", "SST", OUTPUTS) as solver:
        live = f"source.contact={folder}/training.sst"
        run = billow.run(folder / "heat.yaml", live, out=folder / "run")
        assert solver.wait(60) == 0, solver.output()
    assert run.summary["ledger_closed"]
    return run


@pytest.mark.timeout(900)  # its run trains for five minutes on a slow machine
def test_c_receives_the_forecasts_of_the_model(folder, run):
    words = ["infer", run.folder, "--on", folder / "state.sst", "--out", folder / "predictions.sst"]
    (folder / "logs").mkdir()
    with (
        started(folder / "logs", *map(str, words), env=older_environment()) as infer,
        mpirun(folder, 3, "./forecast", OUTPUTS) as solver,
    ):
        assert solver.wait(120) == 0, solver.output() + infer.output()
        assert infer.wait(60) == 0, infer.output()
    errors = [float(error) for error in re.findall(r"off by (\S+)", solver.output())]
    truth = solution()[:, None]
    assert (
        main(
            [
                "export",
                str(run.folder),
                "--out",
                str(folder / "model.safetensors"),
                "--allow-failing",
            ]
        )
        == 0
    )
    forecasts = billow.load_model(folder / "model.safetensors").predict({"input": truth[:-1]})[
        "target"
    ]
    expected = np.sqrt(np.mean((forecasts - truth[1:]) ** 2, axis=(1, 2, 3)))
    np.testing.assert_allclose(errors, expected, atol=1e-3)
    assert np.mean(errors) < 0.5 * np.diff(truth, axis=0).std()
