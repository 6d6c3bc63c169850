"""A graph network unrolls on an OpenFOAM case, and all commands give the same rollout."""

import json

import numpy as np
import pytest
import pyvista
import yaml

import billow
from learners.inference.loading import load
from tests.integration.test_layouts import command, generate
from tests.support.sources import vtk_files as files
from workflow.errors import RunFailed

pytestmark = pytest.mark.slow
TIMES = 0.5 * np.arange(30)
STEPS = 5


def test_on_ray_with_a_resume_and_all_commands(tmp_path, capsys, ray_session):
    case = files.write_case(tmp_path / "case")
    for time in TIMES:
        files.write_time(case, time)
    config = yaml.safe_load(generate(case, capsys).read_text())
    assert config["transforms"]["chain"][0]["constant_boundary"]
    config["transforms"]["chain"][1] |= {"unroll": 2, "validation_unroll": 3}  # as the edges' axis
    config["limits"]["steps_after_end"] = 40
    whole = billow.run(config, out=tmp_path / "whole", inline=True)
    billow.run(config, "limits.max_steps=20", out=tmp_path / "run", inline=True)
    run = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=False)
    assert run.summary["weights_digest"] == whole.summary["weights_digest"]
    assert "invalid cell" not in json.dumps(run.summary)

    frames = files.frames_of(case)
    truth = np.array([[frame.arrays[f"mesh/U/{axis}"] for axis in "xy"] for frame in frames])
    patches = np.stack([frames[0].arrays[f"mesh/on_{name}"] for name in ("lid", "walls")])
    inside = ~patches.any(axis=0)
    mesh = {"positions": files.positions_of(frames[0]).T, "edges": files.edges_of(frames[0])}
    assert (
        command("export", run.folder, "--out", tmp_path / "model.safetensors", "--allow-failing")
        == 0
    )
    model = load(tmp_path / "model.safetensors")
    starts = np.arange(0, len(TIMES) - STEPS, STEPS)
    given = np.concatenate([patches, truth[0] * ~inside])[None]
    state = np.where(inside, truth[starts], np.nan)
    predicted = model.rollout(state, STEPS, given=given, mesh=mesh)
    assert np.isnan(predicted[..., ~inside]).all()
    filled = model.rollout(np.nan_to_num(state, nan=9), STEPS, given=given, mesh=mesh)
    np.testing.assert_allclose(filled, np.where(inside, predicted, truth[0]), atol=1e-5)
    onward = model.rollout(truth[-1:], STEPS, given=given, mesh=mesh)[..., inside]
    np.testing.assert_allclose(model.rollout(case, STEPS)[..., inside], onward, atol=1e-5)

    scores = tmp_path / "scores"
    assert command("evaluate", run.folder, "--on", case, "--rollout", STEPS, "--out", scores) == 0
    last = truth[starts + STEPS][..., inside]
    errors = np.sqrt(np.square(predicted[:, -1][..., inside] - last).mean(axis=-1)) / last.std(-1)
    reported = json.loads((scores / "vrmse.json").read_text())["steps"][str(STEPS)]
    assert reported["model"] == pytest.approx(errors.mean(), rel=1e-3)
    assert reported["model"] < reported["persistence"]

    assert command("infer", run.folder, "--on", case, "--out", tmp_path / "predicted.pvd") == 0
    reader = pyvista.get_reader(tmp_path / "predicted.pvd")
    assert reader.time_values == TIMES[1:].tolist()
    first = reader.read()[0]
    centres = first.cell_centers().points[:, :2]
    nodes = np.square(centres[:, None] - mesh["positions"].T).sum(axis=2).argmin(axis=1)
    expected = np.where(inside, predicted[0, 0], truth[1]).T[nodes]
    np.testing.assert_allclose(first.cell_data["U"], np.pad(expected, [(0, 0), (0, 1)]), atol=1e-5)
    np.testing.assert_allclose(first["U_truth"][:, :2], truth[1].T[nodes], atol=1e-5)
    np.testing.assert_allclose(first["U_error"], first["U"] - first["U_truth"], atol=1e-5)
    assert first.volume == pytest.approx(files.COLUMNS * files.ROWS)


def test_predicted_fields_open_as_images(tmp_path, capsys):
    for step in range(12):
        grid = pyvista.ImageData(dimensions=(12, 8, 1), origin=(3, 1, 0), spacing=(0.5, 0.25, 1))
        grid["u"] = files.wave(grid.points, 0.01 * step)
        grid.save(tmp_path / f"out_{step}.vti")
    config = generate(tmp_path / "out_*.vti", capsys)
    run = billow.run(config, "limits.steps_after_end=5", out=tmp_path / "run", inline=True)
    source, out = tmp_path / "out_*.vti", tmp_path / "predicted.pvd"
    assert command("infer", run.folder, "--on", source, "--out", out) == 0
    reader = pyvista.get_reader(out)
    reader.set_active_time_value(11)
    np.testing.assert_allclose(reader.read()[0].points, grid.points)
    np.testing.assert_allclose(reader.read()[0]["u"], grid["u"], atol=0.02)


def test_a_moving_mesh_is_not_unrolled(tmp_path, capsys):
    outputs = {time: [files.plane(time, origin=(time, 0, 0))] for time in TIMES}
    config = generate(files.write_pvd(tmp_path, outputs), capsys)
    with pytest.raises(RunFailed, match="The mesh has moved"):
        billow.run(config, "transforms.chain.1.unroll=2", out=tmp_path / "run", inline=True)
