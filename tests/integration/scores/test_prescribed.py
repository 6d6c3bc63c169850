"""A model gets only what is known before its step, unless that is declared as prescribed."""

from pathlib import Path

import h5py
import numpy as np
import pytest
import pyvista
import xarray as xr
import yaml

import billow
from tests.integration.pytorch import kit as waves
from transforms.graph import Graph
from workflow.commands.cli.app import main
from workflow.commands.evaluation.checkpoint_samples import replay_samples
from workflow.data.types import Box, Frame
from workflow.state.checkpoint import list_checkpoints

PARAMETERS = {"use": "transforms.fields:Parameters", "append_to": "input"}
SHORT = "limits.max_steps=4", "learners.model.free_rollout=null", "learners.threads=1"


@pytest.fixture
def init(capsys):
    def write_config(source, *flags):
        """Return the text, and the transforms by name."""
        assert main(["init", "--from", source, *flags]) == 0
        text = capsys.readouterr().out
        Path("study.yaml").write_text(text)
        chain = yaml.safe_load(text)["transforms"]["chain"]
        return text, {stage["use"].partition(":")[2]: stage for stage in chain}

    return write_config


def heated(seed, decay=0.3):
    """`heater` is set from outside, and the other numbers follow from the field."""
    rng, shape = np.random.default_rng(seed), 1 + np.cos(np.arange(16) * np.pi / 8)
    u = np.zeros(16)
    for step in range(14):
        u = decay * u + (step + 1) * shape
        numbers = {"heater": step + 1.0, "peak": u.max(), "of_seed": seed + 0.5}
        yield {"u": u, "noise": rng.normal(size=16), **numbers}


def test_a_generator_gives_only_the_parameters_of_its_ensemble(init):
    text, stages = init(f"{__name__}:heated")
    assert stages["Parameters"]["names"] == ["decay"]
    assert "# Left out: heater, of_seed, peak: may be a result; see --prescribed" in text
    assert "Repeat this command with --prescribed heater" in text


def test_a_prescribed_number_and_field_are_those_of_the_target(init):
    _, stages = init(f"{__name__}:heated", "--prescribed", "heater,noise")
    assert stages["Parameters"]["names"] == ["decay", "heater"]
    assert (stages["NextStep"]["records"], stages["NextStep"]["given"]) == (["u"], ["noise"])
    one_step = "transforms.chain.1.unroll=1", "source.ensemble.members=3"
    billow.run("study.yaml", *SHORT, *one_step, out="run", inline=True)
    for sample in replay_samples(list_checkpoints(Path("run"))[0]):
        u, _, decay, heater = sample.arrays["input"]
        np.testing.assert_allclose(sample.arrays["target"][0, 0], (decay * u + 2 * heater)[0], 1e-5)


def test_a_name_that_the_source_lacks_is_refused(capsys):
    assert main(["init", "--from", f"{__name__}:heated", "--prescribed", "heatr"]) != 0
    assert "'heatr' is no number, field or position" in capsys.readouterr().err


def write_members():
    rng = np.random.default_rng(0)
    t, x = np.ogrid[:8, :16]
    for member in range(3):
        u = np.exp(-rng.uniform(0, 0.2) * t) * np.sin(np.pi * x / 8 + member)
        with h5py.File(f"run_{member}.h5", "w") as file:
            file["u"], file["time"], file["x"] = u, t[:, 0] * 1.0, x[0] * 1.0
            file["outcome"], file["depth"] = u[-1], 2 + np.cos(x[0])
            file["total"], file["parameters/nu"] = u.sum(), 0.1 + member
            file.attrs["score"] = (u[-1] ** 2).mean()


def test_files_give_only_what_they_call_parameters_and_what_they_share(init):
    write_members()
    _, stages = init("run_*.h5")
    assert stages["Parameters"]["names"] == ["nu"]
    assert stages["NextStep"]["given"] == ["depth"]
    _, stages = init("run_*.h5", "--prescribed", "score", "--prescribed", "outcome")
    assert stages["Parameters"]["names"] == ["nu", "score"]
    assert stages["NextStep"]["given"] == ["depth", "outcome"]
    billow.check("study.yaml")


def test_a_series_of_numbers_in_a_file_can_be_prescribed(init):
    u = np.sin(np.arange(16) - np.arange(12)[:, None] / 5)
    arrays = {"u": (("time", "x"), u), "wind": ("time", u[:, 0])}
    xr.Dataset(arrays, {"time": np.arange(12.0), "x": np.arange(16.0)}).to_netcdf("u.nc")
    assert "Parameters" not in init("u.nc")[1]
    init("u.nc", "--prescribed", "wind")
    billow.run("study.yaml", *SHORT, "transforms.chain.1.unroll=1", out="run", inline=True)
    for sample in replay_samples(list_checkpoints(Path("run"))[0]):
        assert sample.arrays["input"][1, 0] == sample.arrays["target"][0, 0]


def test_without_names_a_number_that_changes_fails_the_run():
    config = waves.config(waves.conv, waves.NEXT, PARAMETERS, producer=heated)
    with pytest.raises(billow.BillowError, match="'heater' changes during the simulation"):
        waves.run(config)


def write_moving_mesh(outputs=16):
    """The nodes walk at random, and `u` is their height."""
    rng = np.random.default_rng(0)
    mesh = pyvista.Plane(i_resolution=3, j_resolution=3).triangulate().cast_to_unstructured_grid()
    mesh.clear_data()
    for step in range(outputs):
        mesh.points[:, 2] += rng.normal(0, 0.02, mesh.n_points)
        mesh["u"] = mesh.points[:, 2].copy()
        mesh.save(f"mesh_{step:02}.vtu")


@pytest.mark.medium
@pytest.mark.parametrize("flags", [[], ["--prescribed", "position"]], ids=["free", "prescribed"])
def test_a_model_sees_where_a_mesh_will_be_only_if_that_is_prescribed(init, flags):
    write_moving_mesh()
    init("mesh_*.vtu", "--axes", "time", *flags)
    billow.run("study.yaml", "limits.max_steps=20", "learners.threads=1", out="run", inline=True)
    billow.resume("run", "limits.max_steps=60", inline=True)
    for sample in replay_samples(list_checkpoints(Path("run"))[0]):
        shown = sample.arrays["target" if flags else "input"][0]
        np.testing.assert_allclose(sample.arrays["positions"][2], shown, atol=1e-7)
    results = billow.evaluate("run", "mesh_*.vtu")
    assert (results["rollout"] is not None) == bool(flags)


def test_boundary_values_that_init_took_for_constant_must_stay_so():
    def frame(iteration, u):
        arrays = {"mesh/position/x": [0, 1, 2], "mesh/u": u, "mesh/on_wall": [1, 0, 0]}
        arrays |= {"mesh_edges/source": [0, 1], "mesh_edges/target": [1, 2]}
        return Frame(
            stream="s",
            iteration=iteration,
            time_s=float(iteration),
            dt_s=1.0,
            box=Box(index=0, offset=(), extent=()),
            arrays={name: np.array(values, float) for name, values in arrays.items()},
            particles={"mesh": 3, "mesh_edges": 2},
        )

    graph = Graph(prescribed={"mesh/u": ("mesh/on_wall",)}, constant_boundary=True)
    graph.apply(frame(0, [1, 2, 3]), None)
    assert graph.apply(frame(1, [1, 5, 6]), None).arrays["prescribed"].tolist() == [[1, 0, 0]]
    with pytest.raises(billow.ConfigError, match="on a patch have changed by iteration 2"):
        graph.apply(frame(2, [4, 5, 6]), None)
