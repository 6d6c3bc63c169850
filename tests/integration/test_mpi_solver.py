"""The solver with mpi4py on four ranks, from its first output to the model on every rank."""

import os
import subprocess
import sys

import numpy as np
import pytest
import yaml

import billow
from tests.integration.test_compiled import ENVIRONMENT, EXAMPLES, MPIRUN, PREFIX
from workflow.commands.cli.app import main

SOLVER = EXAMPLES.parent / "mpi_solver.py"
MPI4PY = os.environ.get("BILLOW_MPI4PY", "")  # a folder with that package, for this interpreter
pytestmark = [
    pytest.mark.medium,
    pytest.mark.skipif(not (PREFIX and MPI4PY), reason="needs BILLOW_MPI_PREFIX and BILLOW_MPI4PY"),
]


def test_a_model_that_is_trained_on_tiles_of_its_stream_runs_on_its_ranks(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    ranks = [*MPIRUN[: MPIRUN.index("self,sm") + 1], "-n", "4"]
    write = [*ranks, f"{PREFIX}/bin/python", SOLVER, "write"]
    alone = {name: value for name, value in ENVIRONMENT.items() if not name.startswith("PYTHON")}
    subprocess.run([*write, "sample.bp5", "12"], env=alone, check=True, timeout=120)
    assert main(["init", "--from", "sample.bp5"]) == 0
    config = yaml.safe_load(capsys.readouterr().out)
    assert config["learners"]["model"]["conserved"] == [0]

    overrides = ["source.contact=live.sst", "source.tiles={y: 4}", "transforms.boxes_per_actor=2"]
    overrides += ["replay.batches_per_sample=1", "limits.steps_after_end=60", "learners.threads=1"]
    with subprocess.Popen([*write, "live.sst", "20"], env=alone) as solver:
        try:
            run = billow.run(config, *overrides, out="run", inline=True)
            assert solver.wait(60) == 0
        finally:
            solver.terminate()

    environment = ENVIRONMENT | {"PYTHONPATH": MPI4PY, "OMP_NUM_THREADS": "1"}
    environment["MPI4PY_LIBMPI"] = f"{PREFIX}/lib/libmpi.so"
    predict = [*ranks, sys.executable, SOLVER, "predict", "run", "3"]
    subprocess.run(predict, env=environment, check=True, timeout=180)
    saved = [np.load(f"rank-{rank}.npz") for rank in range(4)]
    start, model, solver = (np.concatenate([own[name] for own in saved]) for name in saved[0])
    whole = billow.load_model(run).rollout(start[None, None], 3)[0, -1, 0]
    np.testing.assert_allclose(model, whole, atol=1e-4)
    assert np.std(model - solver) < 0.5 * np.std(start - solver)
