"""The examples in examples/openfoam, at viscosities and geometries that they were not trained on.

    billow bench openfoam

OpenFOAM's environment must be active. Each example runs on Ray, and is exported. Its predictions
are scored with NumPy, on the values that PyVista reads. Runs are kept in runs/bench-openfoam/.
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
from scipy.interpolate import LinearNDInterpolator, NearestNDInterpolator

import billow
from benchmarks.common.rows import row, show
from learners.inference.loading import load
from learners.inference.surrogate import Surrogate
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.streams.layouts.edges import edges_of
from workflow.streams.vtk.remote import RemoteFile, VtkStore, graph_cache

EXAMPLE = Path(billow.__file__).parents[1] / "examples" / "openfoam"
KEPT = Path("runs").absolute() / "bench-openfoam"
UNSEEN = (0.0017, 0.0065)  # viscosities [m^2/s]
UNSEEN_BUMPS = np.random.default_rng(0).uniform((0.1, 1, 1), (0.5, 2, 2), (16, 3)).round(3)
MODEL = "model.safetensors"
STEPS = 20
STARTS = range(0, 81, 10)  # outputs


def billow_command(*words: object) -> None:
    command = [sys.executable, "-m", "billow", *map(str, words)]
    subprocess.run(command, cwd=EXAMPLE, check=True, stdout=subprocess.DEVNULL)


def simulate(example: str, *parameters: float) -> Path:
    """Run OpenFOAM unless it has finished, and return the case's file."""
    case = KEPT / "-".join([example, *map(str, parameters)])
    if not (case / "case.foam").exists():
        shutil.rmtree(case, ignore_errors=True)
        case.mkdir(parents=True)
        command = ["sh", str(EXAMPLE / f"{example}.sh"), *map(str, parameters)]
        subprocess.run(command, cwd=case, check=True, capture_output=True)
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
    case = simulate("cavity", viscosity)
    truth = velocities(case)
    store: Any = VtkStore(RemoteFile(case), 0.0, graph_cache())
    patches = np.stack([store.array(f"cells/boundary/{n}") for n in ("movingWall", "fixedWalls")])
    inside = ~patches.any(axis=0)
    mesh = {
        "positions": store.array("cells/position")[:, :2].T,
        "edges": edges_of(store.array("cells/edges"), "line"),
    }
    first = truth[STARTS]
    later = np.stack([truth[start + 1 : start + 1 + STEPS] for start in STARTS])
    given = np.concatenate([np.broadcast_to(patches, later.shape), later * ~inside], axis=2)
    predicted = model.rollout(first, STEPS, given=given, parameters={"nu": viscosity}, mesh=mesh)
    ours, persistence = ((guess - later)[..., inside] for guess in (predicted, first[:, None]))
    return float(np.sqrt(np.mean(ours**2))), float(np.sqrt(np.mean(persistence**2)))


def cells_of(case: Path) -> tuple[Array, Array]:
    """Return the centres (cells, 2) of a bump's mesh, and its converged U and p (cells, 3)."""
    (case / "case.foam").touch()
    reader = pyvista.OpenFOAMReader(case / "case.foam")
    reader.set_active_time_value(reader.time_values[-1])
    mesh = reader.read()["internalMesh"]
    values = np.column_stack([mesh.cell_data["U"][:, :2], mesh.cell_data["p"]])
    return mesh.cell_centers().points[:, :2], values


def vrmse(guess: Array, truth: Array) -> float:
    return float((np.sqrt(np.square(guess - truth).mean(axis=0)) / truth.std(axis=0)).mean())


def bump_errors(folder: Path) -> Array:
    """Return the mean VRMSE of a run's model, and of whichever of its members fits each best."""
    model = load(folder / MODEL)
    designs = [cells_of(case) for case in (folder / "members").iterdir()]
    interpolators = [(LinearNDInterpolator(*one), NearestNDInterpolator(*one)) for one in designs]
    found = []
    for height, length, start in UNSEEN_BUMPS:
        case = simulate("bump", height, length, start)
        centres, truth = cells_of(case.parent)
        result = model.predict(
            case, parameters={"height": height, "length": length, "start": start}
        )
        predicted = NearestNDInterpolator(result["positions"][0].T, result["target"][0].T)(centres)
        pairs = ((linear(centres), nearest(centres)) for linear, nearest in interpolators)
        guesses = (np.where(np.isnan(inside), outside, inside) for inside, outside in pairs)
        found.append([vrmse(predicted, truth), min(vrmse(guess, truth) for guess in guesses)])
    return np.asarray(np.mean(found, axis=0))


def train(example: str, *, quick: bool) -> list[Path]:
    """Return the folders of three runs, or of one short run, each with its export."""
    folders = []
    for seed in (2,) if quick else (2, 3, 4):  # the settings were chosen with seed 1
        folder = KEPT / f"{example}-{'quick' if quick else f'seed-{seed}'}"
        if not (folder / MODEL).exists():
            shutil.rmtree(folder, ignore_errors=True)
            changes = [f"seed={seed}", f"source.ensemble.keep_files={example == 'bump'}"]
            changes += ["limits.steps_after_end=0"] * quick
            billow_command("run", f"{example}.yaml", *changes, "--out", folder)
            billow_command("export", folder, "--out", folder / MODEL, "--allow-failing")
        folders.append(folder)
    return folders


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the median errors."""
    if "WM_PROJECT_DIR" not in os.environ:
        raise ConfigError("This benchmark needs OpenFOAM. Activate its environment.")
    ours, nearest = np.transpose([*map(bump_errors, train("bump", quick=quick))]).tolist()
    peer = "nearest design", statistics.median(nearest)
    rows = [row("bump", "VRMSE of U and p", statistics.median(ours), *peer) | {"runs": ours}]
    models = [load(folder / MODEL) for folder in train("cavity", quick=quick)]
    for viscosity in UNSEEN:
        ours, persistence = zip(*(errors(model, viscosity) for model in models), strict=True)
        case = f"cavity, {STEPS} steps, nu = {viscosity}"
        found = row(case, "RMSE of U [m/s]", statistics.median(ours), "persistence", persistence[0])
        rows.append(found | {"runs": ours})
    show("OpenFOAM at unseen geometries and viscosities", rows, digits=4)
    return rows
