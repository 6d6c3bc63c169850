"""Generated configs make samples of all regular outputs, or `init` says why they cannot."""

import h5py
import numpy as np
import pytest
import xarray
import yaml

from tests.support.sources.array_files import heat, netCDF4, read_all, write_cf, write_hdf5
from workflow.commands.suggestion.config_text import Training, render_block
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.commands.suggestion.suggest_fields import storage_settings
from workflow.data import plugins
from workflow.data.types import Sample
from workflow.errors import ConfigError
from workflow.ingest import chain as chains

MONTHS = 24 * np.cumsum([31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] * 3)
COUNT = np.arange(36)


def generate(path):
    return yaml.safe_load(suggest_config(take_inventory(path)))


def inputs(path, config, *, unrolled=False):
    if not unrolled:
        config["transforms"]["chain"][1].pop("unroll", None)
    chain = [plugins.build(spec, "chain") for spec in config["transforms"]["chain"]]
    made = (chains.run(chain, f, seed=0) for f in read_all(path, config["source"]["layout"]))
    return np.array([sample.arrays["input"] for sample in made if isinstance(sample, Sample)])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("hours", "lost"),
    [
        (MONTHS, 0),
        (MONTHS[::3], 0),
        (np.delete(MONTHS, 13), 1),
        (np.float32(1e6 + COUNT / 3), 0),
        (np.float32(1e6 + COUNT / 20), 0),
        (np.delete(COUNT, [1, 9, 20, 21]), 3),
        (np.r_[0, 100.5 + COUNT, 135.7], 2),
    ],
)
def test_regular_outputs_are_one_model_step_apart(tmp_path, hours, lost):
    path = write_cf(tmp_path / "a.nc", hours)
    assert inputs(path, generate(path)).shape[:2] == (len(hours) - 1 - lost, 1)


@pytest.mark.parametrize(
    "hours", [1.1**COUNT, np.r_[:20, 20:60:5], COUNT + 0.1 * np.sin(COUNT), np.cumsum([1, 2] * 9)]
)
def test_an_interval_that_varies_is_an_input(tmp_path, hours):
    path = write_cf(tmp_path / "a.nc", hours)
    config = generate(path)
    assert config["learners"]["model"]["network"]["extra_channels"] == 1
    np.testing.assert_allclose(inputs(path, config)[:, 1, 0, 0], 3600 * np.diff(hours), rtol=1e-6)


def test_each_unrolled_step_gets_its_own_interval(tmp_path):
    hours = 1.02 ** np.arange(50)
    path = write_cf(tmp_path / "a.nc", hours)
    expected = np.lib.stride_tricks.sliding_window_view(3600 * np.diff(hours), 4)
    np.testing.assert_allclose(
        inputs(path, generate(path), unrolled=True)[:, 1:, 0, 0], expected, rtol=1e-6
    )


@pytest.mark.parametrize(
    "clock",
    [
        {"time": COUNT / 4, "iteration": np.cumsum(5 + COUNT // 10)},
        {
            "time": np.cumsum(1 / (1 + COUNT // 10)),
            "iteration": COUNT,
            "timestep": COUNT // 10 + 0.5,
        },
        {"time": np.cumsum(1 - 2e-5 * COUNT**3), "iteration": 50 * COUNT},
    ],
)
def test_a_config_from_the_quiet_start_of_an_adaptive_solver_keeps_the_rest(tmp_path, clock):
    arrays = {"u": heat(36), **clock}
    config = generate(write_hdf5(tmp_path / "a.h5", {k: v[:8] for k, v in arrays.items()}))
    assert len(inputs(write_hdf5(tmp_path / "a.h5", arrays), config)) == 35


def test_unrolling_is_shortened_if_gaps_leave_few_long_windows(tmp_path):
    path = write_cf(tmp_path / "a.nc", np.flatnonzero(np.arange(140) % 5))
    config = generate(path)
    assert config["transforms"]["chain"][1]["unroll"] == 3
    assert len(inputs(path, config, unrolled=True)) == 28


@pytest.mark.parametrize(
    ("scale", "cause"),
    [(1e200, "none of 36.*values beyond"), (np.nan, "invalid")],
)
def test_a_source_without_samples_is_refused_with_the_cause(tmp_path, scale, cause):
    with pytest.raises(ConfigError, match=cause):
        generate(write_cf(tmp_path / "a.nc", COUNT, scale * heat(36)))


def test_auxiliary_variables_are_not_taken_for_data(tmp_path):
    for n, u in enumerate(heat(3)):
        variables = {
            "u": (("time_counter", "y", "x"), [u], {"grid_mapping": "crs"}),
            "unused": (("time_counter", "y", "x"), [u * np.nan]),
            "corners": (("y", "x", "four"), np.ones((20, 28, 4))),
            "crs": np.int32(netCDF4.default_fillvals["i4"]),
        }
        coordinates = {
            "time_counter": ("time_counter", [0.0], {"axis": "T"}),
            "centred": ("time_counter", [n], {"units": "days since 2000-01-01"}),
            "nav_lat": (("y", "x"), heat(1)[0], {"bounds": "corners"}),
        }
        xarray.Dataset(variables, coordinates).to_netcdf(tmp_path / f"a{n}.nc")
    fields = {"u": {"axes": ["time", "y", "x"]}, "nav_lat": {"axes": ["y", "x"], "static": True}}
    assert generate(tmp_path)["source"]["layout"] == {"time": "centred", "fields": fields}


def test_a_surface_field_is_repeated_along_z(tmp_path):
    u, path = heat(3, (4, 5, 6)), tmp_path / "a.nc"
    xarray.Dataset({"a": (list("tzyx"), u), "b": (list("tyx"), u[:, 0])}).to_netcdf(path)
    np.testing.assert_allclose(inputs(path, generate(path))[:, 1, 3], u[:2, 0], rtol=1e-6)


@pytest.mark.parametrize("fill", [0, -1, 999])
@pytest.mark.parametrize("chunks", [None, (1, 2)])
def test_h5md_marks_absent_particles_with_its_fill_value(tmp_path, fill, chunks):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["particles/a/position/value"] = heat(3, (9, 3))
        ids = file.create_dataset(
            "particles/a/id/value", (3, 9), "i4", fillvalue=fill, chunks=chunks
        )
        ids[:, :5] = np.arange(1, 6)
    frames = read_all(tmp_path / "a.h5", generate(tmp_path / "a.h5")["source"]["layout"])
    assert frames[-1].arrays["a/id"].tolist() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("frame_mib", "pairing", "reservoir"),
    [
        (1, {"unroll": 4}, None),
        (16, {"unroll": 4}, 48),
        (16, {}, 122),
        (16, {"history": 0}, None),
        (512, {"unroll": 4}, 2),
    ],
)
def test_the_reservoir_counts_all_frames_of_its_windows(frame_mib, pairing, reservoir):
    """4 GiB are 256 frames of 16 MiB. Ten recent windows of five frames share 14."""
    training = Training(validation={}, batch_size=8)
    line = render_block("storage", storage=storage_settings(frame_mib * 2**18, pairing, training))
    assert (yaml.safe_load(line) or {}).get("reservoir") == reservoir
    if frame_mib == 512:
        assert "24 frames, or 12.0 GiB" in line
