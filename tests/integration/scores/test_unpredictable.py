"""On data that nothing can predict, the config of `init` claims no win, whatever else it holds.

The state is white noise or a random walk, in each cell or in one smooth mode. Everything beside it
gives away its next or its final value.
"""

from pathlib import Path

import h5py
import numpy as np
import pytest
import pyvista

import billow
from workflow.commands.cli.app import main

SHORT = "limits.steps_before_end=60", "limits.steps_after_end=40", "learners.threads=1"
CELLS = 16


def states(rng, outputs, *, walks, is_smooth):
    steps = rng.normal(size=(outputs, CELLS))
    if is_smooth:
        steps = steps[:, :1] * np.sin(2 * np.pi * np.arange(CELLS) / CELLS)
    return 0.1 * steps.cumsum(axis=0) + np.cos(np.arange(CELLS)) if walks else steps


def order_of_outputs(rng, outputs):
    """A solver may restart from an earlier output, and repeat the later ones."""
    if rng.random() < 0.5:
        return [*range(outputs)]
    stop = rng.integers(outputs // 2, outputs - 1)
    end = outputs if rng.random() < 0.5 else stop - 2
    return [*range(stop), *range(rng.integers(1, stop - 6), end)]


def stream(rng, **kind):
    u = states(rng, 40, **kind)
    with billow.Writer("u.bp5") as writer:
        for step, n in enumerate(order_of_outputs(rng, len(u))):
            numbers = {"mode": u[n, 4], "peak": u[n].max(), "at_end": u[-1, 4]}
            writer.write(step, {"u": u[n]}, time=0.5 * n, parameters=numbers)
    return ["u.bp5"]


def files(rng, **kind):
    for member in range(6):
        u = states(rng, 7, **kind)
        with h5py.File(f"run_{member}.h5", "w") as file:
            file["u"], file["time"], file["x"] = u, np.arange(7.0), np.arange(1.0 * CELLS)
            file["final"], file["average"], file["mode"] = u[-1], u.mean(axis=0), u[:, 4]
            file.attrs.update({f"q{n}": u[n, 4] for n in range(len(u))})
    return ["run_*.h5"]


def moving_mesh(rng, **kind):
    mesh = pyvista.Plane(i_resolution=3, j_resolution=3).triangulate().cast_to_unstructured_grid()
    mesh.clear_data()
    u = states(rng, 40, **kind)
    for step, n in enumerate(order_of_outputs(rng, len(u))):
        mesh["u"], mesh.points[:, 2] = u[n], 0.2 * u[n]
        mesh.field_data["mode"] = [u[n, 4]]
        mesh.save(f"mesh_{step:03}.vtu")
    return ["mesh_*.vtu", "--axes", "time"]


@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.medium if n < 3 else pytest.mark.slow) for n in range(12)],
)
def test_the_config_of_init_claims_no_win(seed, capsys):
    rng = np.random.default_rng(seed)
    write = [stream, files, moving_mesh][seed % 3]
    source = write(rng, walks=rng.random() < 0.7, is_smooth=rng.random() < 0.5)
    assert main(["init", "--from", *source]) == 0
    Path("study.yaml").write_text(capsys.readouterr().out)
    assert main(["run", "study.yaml", *SHORT, "--inline", "--out", "run"]) == 0
    billow.evaluate("run")
    said = capsys.readouterr().out + str(billow.load_model("run").verdict)
    assert "VRMSE of target" in said
    assert "wins" not in said
    assert "beats" not in said
