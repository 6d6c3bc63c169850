"""Each simulation has a mesh of its own, as a steady design or with a course in time."""

import json

import numpy as np
import onnxruntime
import pytest
import pyvista
import torch
import yaml

import billow
from tests.integration.test_layouts import command
from tests.support.sources import vtk_files as files
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.errors import ConfigError

pytestmark = pytest.mark.slow
SHORT = "limits.steps_after_end=20"


def plate(index, time=0.0, *, scale=1.0):
    spacing = scale * np.array([0.3, 0.3 + 0.01 * index, 1])
    mesh = pyvista.ImageData(dimensions=(5 + index, 4, 1), spacing=spacing).triangulate()
    mesh.point_data["u"] = 300 + (1 + index) * files.wave(mesh.points, time)
    return mesh


def generated(path, *axes):
    return yaml.safe_load(suggest_config(take_inventory(path, [*axes] or None)))


def write_designs(folder, *, drag=False):
    for index in range(12):
        mesh = plate(index)
        if drag:
            mesh.clear_data()
            mesh.field_data["drag"] = [10.0 * index]
        mesh.save(folder / f"design_{index}.vtu")
    return folder / "design_*.vtu"


def vrmse(guess, truth):
    return np.sqrt(np.square(guess - truth).mean()) / truth.std()


@pytest.fixture(scope="module")
def steady(tmp_path_factory):
    folder = tmp_path_factory.mktemp("steady")
    config = generated(write_designs(folder), "trajectory")
    return billow.run(config, SHORT, out=folder / "run", inline=True)


def test_init_asks_whether_files_without_times_are_designs(tmp_path):
    with pytest.raises(ConfigError, match=r"(?s)--axes trajectory.*--axes time"):
        generated(write_designs(tmp_path))


def test_all_commands_agree_on_a_new_design(steady, tmp_path):
    mesh = plate(14)
    truth = np.array(mesh["u"])
    mesh.save(tmp_path / "solved.vtu")
    mesh.clear_data()
    mesh.save(tmp_path / "bare.vtu")
    result = billow.load_model(steady).predict(tmp_path / "bare.vtu")
    np.testing.assert_allclose(result["positions"][0].T, mesh.points[:, :2], atol=1e-6)
    scores = billow.evaluate(steady, on=tmp_path / "solved.vtu")["steps"][1]
    assert scores["model"] == pytest.approx(vrmse(result["target"], truth), rel=1e-3)
    out = tmp_path / "predicted.pvd"
    assert command("infer", steady.folder, "--on", tmp_path / "bare.vtu", "--out", out) == 0
    np.testing.assert_allclose(pyvista.read(out)[0]["u"], result["target"][0, 0], atol=1e-3)
    np.testing.assert_array_equal(pyvista.read(out)[0].cells, mesh.cells)


def test_the_nearest_design_to_a_training_geometry_is_that_design(steady, tmp_path):
    plate(2, time=1.0).save(tmp_path / "other.vtu")
    scores = billow.evaluate(steady, on=tmp_path / "other.vtu")["steps"][1]
    assert scores["nearest"] == pytest.approx(vrmse(plate(2)["u"], plate(2, 1.0)["u"]), rel=1e-3)
    assert "nearest design" in json.dumps(steady.summary)


@pytest.mark.parametrize("scale", [1, 1000])
def test_a_mesh_in_another_unit_gets_a_warning(steady, tmp_path, caplog, scale):
    plate(3, scale=scale).save(tmp_path / "new.vtu")
    billow.load_model(steady).predict(tmp_path / "new.vtu")
    assert ("mean edge length" in caplog.text) == (scale > 1)


@pytest.mark.parametrize(
    "name", ["model.onnx", pytest.param("model.pt", marks=pytest.mark.torchscript)]
)
def test_exports_take_any_number_of_nodes_and_edges(steady, tmp_path, name):
    kind = "onnx" if name.endswith("onnx") else "torchscript"
    assert (
        command(
            "export", steady.folder, "--format", kind, "--out", tmp_path / name, "--allow-failing"
        )
        == 0
    )
    rng = np.random.default_rng(0)
    positions = rng.random((1, 2, 131), np.float32)
    edges = rng.integers(131, size=(1, 2, 517)).astype(np.float32)
    graph = {"input": positions, "positions": positions, "edges": edges}
    if name.endswith("onnx"):
        found = onnxruntime.InferenceSession(tmp_path / name).run(None, graph)[0]
    else:
        found = torch.jit.load(tmp_path / name)(*map(torch.tensor, graph.values())).detach()
    np.testing.assert_allclose(found, billow.load_model(steady)(graph)["target"], atol=1e-3)


def test_a_drag_is_scored_in_physical_units(tmp_path):
    designs = write_designs(tmp_path, drag=True)
    run = billow.run(generated(designs, "trajectory"), SHORT, out=tmp_path / "run", inline=True)
    model = billow.load_model(run)
    drags = [model.predict(tmp_path / f"design_{i}.vtu")["target"].item() for i in range(12)]
    rmse = np.sqrt(np.square(drags - 10 * np.arange(12)).mean())
    assert billow.evaluate(run, on=designs)["rmse"]["drag"]["model"] == pytest.approx(rmse, 1e-3)


def test_only_the_last_output_of_a_steady_solver_counts(tmp_path):
    for index in range(6):
        case = files.write_case(tmp_path / f"case_{index}")
        (case / "system" / "fvSchemes").write_text("ddtSchemes { default steadyState; }")
        for iteration in (0, 10, 20 + index):
            files.write_time(case, iteration)
    run = billow.run(generated(tmp_path / "case_*"), SHORT, out=tmp_path / "run", inline=True)
    assert run.summary["samples"] == 5
    last = files.frames_of(case)[-1].arrays
    (predicted,) = billow.load_model(run).predict(case)["target"]
    errors = [vrmse(one, last[f"mesh/U/{axis}"]) for one, axis in zip(predicted, "xy", strict=True)]
    scores = billow.evaluate(run, on=case)["steps"][1]
    assert scores["model"] == pytest.approx(np.mean(errors), rel=1e-3)
    assert billow.evaluate(run, on=tmp_path / "case_*")["steps"][1]["samples"] == 6


@pytest.mark.parametrize("seeds", [None, 8])
def test_unrolled_on_ray_with_a_resume(tmp_path, ray_session, seeds):
    for index in range(6):
        (tmp_path / f"sim_{index}").mkdir()
        files.write_pvd(tmp_path / f"sim_{index}", {t: [plate(index, t)] for t in range(7)})
    config = generated(tmp_path / "sim_*" / "out.pvd")
    config["transforms"]["chain"][0]["seeds"] = seeds
    config["transforms"]["chain"][1] |= {"unroll": 2, "validation_unroll": 3}
    config["learners"]["count"] = 2
    config["validation"]["every"] = 3
    config["replay"] |= {"batches_per_sample": 1, "batch_size": 3}
    whole = billow.run(config, SHORT, out=tmp_path / "whole", inline=True)
    billow.run(config, SHORT, "limits.max_steps=6", out=tmp_path / "run", inline=True)
    run = billow.resume(tmp_path / "run", "limits.max_steps=null", inline=False)
    assert run.summary["weights_digest"] == whole.summary["weights_digest"]
    assert billow.evaluate(run)["steps"] == billow.evaluate(whole)["steps"]

    start = files.write_pvd(tmp_path, {0: [plate(9)]})
    predicted = billow.load_model(run).rollout(start, 3)
    series = files.write_pvd(tmp_path, {t: [plate(9, t)] for t in range(4)})
    scores = billow.evaluate(run, on=series, rollout=3)["steps"][3]
    assert scores["model"] == pytest.approx(vrmse(predicted[0, -1], plate(9, 3)["u"]), rel=1e-3)


@pytest.mark.parametrize("has_ids", [False, True])
def test_a_time_window_never_pairs_different_nodes(tmp_path, has_ids):
    outputs = {}
    for time in range(8):
        mesh = plate(0)
        order = np.random.default_rng(time // 4).permutation(mesh.n_points)
        cells = {kind: order.argsort()[nodes] for kind, nodes in mesh.cells_dict.items()}
        renumbered = pyvista.UnstructuredGrid(cells, mesh.points[order])
        renumbered["u"] = mesh["u"][order] + time
        if has_ids:
            renumbered["GlobalNodeId"] = order
        outputs[time] = [renumbered]
    series = files.write_pvd(tmp_path, outputs)
    run = billow.run(generated(series), SHORT, out=tmp_path / "run", inline=True)
    scores = billow.evaluate(run, on=series, rollout=1)["steps"][1]
    assert scores["persistence"] == pytest.approx(1 / mesh["u"].std(), rel=1e-3)
    assert scores["samples"] == 6 + has_ids


class PointNetwork(torch.nn.Conv1d):
    def forward(self, *arrays):
        return super().forward(sum(arrays))


@pytest.mark.parametrize("inputs", [["input", "positions"], ["input"]])
def test_a_network_of_points_needs_no_edges(tmp_path, inputs):
    designs = write_designs(tmp_path)
    config = generated(designs, "trajectory")
    network = {"use": PointNetwork, "in_channels": 2, "out_channels": 1, "kernel_size": 1}
    config["learners"]["model"] |= {"inputs": inputs, "network": network}
    config["validation"]["data"] = [str(tmp_path / f"design_{i}.vtu") for i in (0, 1)]
    whole = billow.run(config, SHORT, out=tmp_path / "whole", inline=True)
    part = billow.run(config, SHORT, "limits.max_steps=9", out=tmp_path / "part", inline=True)
    run = billow.resume(part.folder, "limits.max_steps=null", inline=True)
    assert run.summary["weights_digest"] == whole.summary["weights_digest"]

    model = billow.load_model(run, trust=("tests",))
    meshes = [plate(14), plate(2)]
    points = [np.array(mesh.points[:, :2].T, np.float32) for mesh in meshes]
    predicted = model.predict(dict.fromkeys(inputs, points))["target"][0]
    meshes[0].save(tmp_path / "new.vtu")
    scores = billow.evaluate(run, on=tmp_path / "new.vtu")["steps"][1]
    assert scores["model"] == pytest.approx(vrmse(predicted, meshes[0]["u"]), rel=1e-3)
    out = tmp_path / "predicted.pvd"
    assert command("infer", run.folder, "--on", tmp_path / "new.vtu", "--out", out) == 0
    np.testing.assert_allclose(pyvista.read(out)[0]["u"], predicted[0], atol=1e-3)
    assert (
        command(
            "export",
            run.folder,
            "--format",
            "onnx",
            "--out",
            tmp_path / "m.onnx",
            "--allow-failing",
        )
        == 0
    )
    session = onnxruntime.InferenceSession(tmp_path / "m.onnx")
    (exported,) = session.run(None, dict.fromkeys(inputs, points[0][None]))
    np.testing.assert_allclose(exported[0], predicted, atol=1e-3)
