"""What a source declares outranks names, and other particles are not taken for a shear flow."""

import csv

import numpy as np
import pytest
import yaml

import billow
from tests.support.sources.array_files import netCDF4, write_hdf5
from workflow.commands.cli.app import main
from workflow.monitor.previews.field_previews import field_previews
from workflow.state.journal import read_journal
from workflow.streams.layout_inference.infer import infer_layout

SIZES = {"t": 6, "x": 8, "y": 6, "z": 16}
METRIC = dict.fromkeys(["g11", "g22", "g33", "g12", "g13", "g23"], "xy")


def write_netcdf(path, arrays, **numbers):
    with netCDF4.Dataset(path, "w") as file:
        for name, size in SIZES.items():
            file.createDimension(name, size)
        for name, axes in arrays.items():
            shape = [SIZES[axis] for axis in axes]
            file.createVariable(name, "f8", tuple(axes))[:] = np.indices(shape).sum(axis=0)
        for name, value in numbers.items():
            file.createVariable(name, "i4")[...] = value
    return path


@pytest.mark.parametrize(
    "others",
    [
        METRIC,
        METRIC | {"t_array": "t"},
        {f"tracer{i}": "txyz" for i in range(5)},
        {f"coil{i}/current": "t" for i in range(3)},
        {"ts": "y"},
    ],
)
def test_the_outputs_lie_along_the_dimension_of_time(tmp_path, others):
    found = infer_layout(write_netcdf(tmp_path / "a.nc", {"n": "txyz"} | others), "netcdf")
    assert [*found.layout.fields["n"].axes] == ["time", "x", "y", "z"]
    assert (found.layout.time or None) == ("t_array" if "t_array" in others else None)
    assert not found.numbered


def test_numbered_arrays_are_outputs_if_only_a_small_one_has_a_time(tmp_path):
    arrays = {f"u{i}": "xz" for i in range(6)} | {"time": "t", "profile": "tx"}
    assert infer_layout(write_netcdf(tmp_path / "a.nc", arrays), "netcdf").numbered


def test_the_files_of_ranks_are_no_trajectories(tmp_path):
    for rank in range(2):
        write_netcdf(tmp_path / f"dump.{rank}.nc", {"n": "txyz", "t_array": "t"}, NXPE=2)
    with pytest.raises(billow.ConfigError, match="parts of one grid"):
        infer_layout(tmp_path / "dump.%T.nc", "netcdf")


@pytest.mark.parametrize("name", ["px", "ux", "vx", "v", "p", "momentum"])
def test_particles_on_a_line_are_found_by_any_name_of_their_motion(tmp_path, name):
    x, motion = np.random.default_rng(0).normal(size=(2, 5, 200))
    write_hdf5(tmp_path / "a.h5", {"x": x, name: motion, "time": np.arange(5.0)})
    assert len(infer_layout(tmp_path / "a.h5", "hdf5").layout.points["particles"].records) == 2


def test_a_picture_has_the_axes_of_its_grid():
    field = np.ones((1, 4, 6))
    image = field_previews(field, field, records=["E"], axes=("x", "z"))[0]["images"][0]
    assert (image["x"], image["y"]) == (["x [cells]", 0, 6], ["z [cells]", 0, 4])


@pytest.mark.medium
def test_columns_keep_their_names_and_units(tmp_path, capsys):
    rng = np.random.default_rng(0)
    with billow.Writer(tmp_path / "beam.bp5") as writer:
        for step in range(8):
            position = rng.uniform(0, 4e-5, (400, 3))
            momentum = rng.normal(0, 1e-22, (400, 1))
            writer.write(step, {}, particles={"e": {"position": position, "momentum": momentum}})
    main(["init", "--from", str(tmp_path / "beam.bp5")])
    config = yaml.safe_load(capsys.readouterr().out)
    billow.run(config, "replay.batches_per_sample=1", out=tmp_path / "run", inline=True)
    billow.evaluate(tmp_path / "run", out=tmp_path / "scores", plot=True)

    text = "".join(file.read_text() for file in tmp_path.glob("scores/*.[mc][ds]*"))
    assert "e/momentum/x [m kg s^-1], e/position/x [m]" in text
    assert not any(word in text for word in ("u_x", "m c", "direction", "vortex", "0.0000 "))
    with (tmp_path / "scores/regions.csv").open() as file:
        (of_mean,) = (row for row in csv.DictReader(file) if row["of"] == "box mean")
    assert float(of_mean["w1_e/position/z"]) / 1e-5 == pytest.approx(1, rel=0.2)
    assert float(of_mean["w1_e/momentum/x"]) / 1e-22 == pytest.approx((2 / np.pi) ** 0.5, rel=0.2)
    pictures = [e for e in read_journal(tmp_path / "run") if e["event"] == "learner/picture"]
    assert {picture["x"][0].split()[0] for picture in pictures} == {"e/momentum/x"}
