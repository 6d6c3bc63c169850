"""Rollouts of the example examples/openfoam at viscosities that it was not trained on.

    billow bench openfoam

OpenFOAM's environment must be active. The example runs on Ray, and is exported. Its rollouts are
scored here with NumPy, on the values that PyVista reads. Runs are kept in runs/bench-openfoam/.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyvista

import billow
from benchmarks.common.rows import row, show
from learners.surrogate import Surrogate, load
from workflow.errors import ConfigError
from workflow.streams.layouts.edges import edges_of
from workflow.streams.readers.vtk import open_file, read_store
from workflow.types import Array

EXAMPLE = Path(billow.__file__).parents[1] / "examples" / "openfoam"
KEPT = Path("runs").absolute() / "bench-openfoam"
UNSEEN = (0.0017, 0.0065)  # viscosities [m^2/s]
STEPS = 20
STARTS = range(0, 81, 10)  # outputs


def billow_command(*words: object) -> None:
    command = [sys.executable, "-m", "billow", *map(str, words)]
    subprocess.run(command, cwd=EXAMPLE, check=True, stdout=subprocess.DEVNULL)


def simulate(viscosity: float) -> Path:
    """Run OpenFOAM unless it has finished, and return the case's file."""
    case = KEPT / f"nu-{viscosity}"
    if not (case / "case.foam").exists():
        shutil.rmtree(case, ignore_errors=True)
        case.mkdir(parents=True)
        command = ["sh", str(EXAMPLE / "cavity.sh"), str(viscosity)]
        subprocess.run(command, cwd=case, check=True, stdout=subprocess.DEVNULL)
        (case / "case.foam").touch()
    return case / "case.foam"


def velocities(case: Path) -> Array:
    """Return (outputs, 2, nodes): the cells, then the faces of the lid and of the walls."""
    reader = pyvista.OpenFOAMReader(case)
    outputs = []
    for time in reader.time_values:
        reader.set_active_time_value(time)
        data = reader.read()
        patches = (data["boundary"][name] for name in ("movingWall", "fixedWalls"))
        parts = [block.cell_data["U"] for block in (data["internalMesh"], *patches)]
        outputs.append(np.concatenate(parts)[:, :2].T)
    return np.array(outputs)


def errors(model: Surrogate, viscosity: float) -> tuple[float, float]:
    """Return the RMSE [m/s] of the model and of persistence, over all steps and starts."""
    case = simulate(viscosity)
    truth = velocities(case)
    store: Any = read_store(open_file(case), 0.0, {})
    patches = np.stack([store.array(f"cells/boundary/{n}") for n in ("movingWall", "fixedWalls")])
    inside = ~patches.any(axis=0)
    mesh = {
        "positions": store.array("cells/position")[:, :2].T,
        "edges": edges_of(store.array("cells/edges"), "line"),
    }
    first = truth[STARTS]
    later = np.stack([truth[start + 1 : start + 1 + STEPS] for start in STARTS])
    given = np.concatenate([np.broadcast_to(patches, later.shape), later * ~inside], axis=2)
    state = np.where(inside, first, np.nan)
    predicted = model.rollout(state, STEPS, given=given, parameters={"nu": viscosity}, mesh=mesh)
    ours, persistence = ((guess - later)[..., inside] for guess in (predicted, first[:, None]))
    return float(np.sqrt(np.mean(ours**2))), float(np.sqrt(np.mean(persistence**2)))


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the median errors of three runs, or those of one short run."""
    if "WM_PROJECT_DIR" not in os.environ:
        raise ConfigError("This benchmark needs OpenFOAM. Activate its environment.")
    models = []
    for seed in (1,) if quick else (1, 2, 3):
        folder = KEPT / ("quick" if quick else f"seed-{seed}")
        file = folder / "model.safetensors"
        if not file.exists():
            shutil.rmtree(folder, ignore_errors=True)
            short = ["limits.steps_after_end=0"] * quick
            billow_command("run", "cavity.yaml", f"seed={seed}", *short, "--out", folder)
            billow_command("export", folder, "--out", file)
        models.append(load(file))
    rows = []
    for viscosity in UNSEEN:
        ours, persistence = zip(*(errors(model, viscosity) for model in models), strict=True)
        case = f"{STEPS} steps, nu = {viscosity}"
        found = row(case, "RMSE of U [m/s]", statistics.median(ours), "persistence", persistence[0])
        rows.append(found | {"runs": ours})
    show("OpenFOAM's cavity at unseen viscosities", rows, digits=4)
    return rows
