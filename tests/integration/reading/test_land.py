"""Levels and boxes without a valid cell, and single cells that dwarf all others."""

import numpy as np
import pytest
import xarray as xr

import billow
from tests.integration.reading import config_of, faults_in, waves

pytestmark = pytest.mark.medium

LEVELS = (20.0, 2.0), (4.0, 0.05), (1.0, 0.01)  # the mean and the size of the waves


def train(tmp_path, name, values, *overrides, inline=True):
    """Train a small network on values (time, level, x), with the settings of `billow init`."""
    axes = "time", "component", "x"
    path = tmp_path / f"{name}.nc"
    xr.Dataset({"u": (axes, values)}).to_netcdf(path, encoding={"u": {"_FillValue": -1e10}})
    network = {"use": "learners.gated_net:GatedNet", "channels": len(values[0]), "dimensions": 1}
    source = {"contact": str(path), "layout": {"fields": {"u": {"axes": axes}}}}
    config = config_of(source, network | {"width": 8}, records=["u"])
    config["learners"]["model"] |= {
        "predict_change": True,
        "loss": {"use": "learners.components.losses:RootMeanSquareError"},
    }
    config["learners"] |= {
        "optimizer": {"use": "learners.optimizers:Soap", "lr": 0.01},
        "cooldown": True,
    }
    config["limits"] = {"steps_before_end": 40, "steps_after_end": 40}
    return billow.run(config, *overrides, out=tmp_path / name, inline=inline)


def sea():
    return np.stack([mean + size * waves(48, 64) for mean, size in LEVELS], axis=1)


def errors_of(run, values):
    """Return each level's RMS error over that of persistence."""
    predicted = billow.load_model(run.folder)(values[:-1])
    assert np.array_equal(np.isnan(predicted), np.isnan(values[1:]))
    squares = (np.nan_to_num(one - values[1:]) ** 2 for one in (predicted, values[:-1]))
    error, change = (np.sum(one, axis=(0, 2)) for one in squares)
    return np.sqrt(error[change > 0] / change[change > 0])


@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_levels_and_tiles_on_land_are_skipped_with_one_line(tmp_path, inline):
    values = sea()
    values[:, 2] = np.nan  # below the sea floor
    values[:, 1, :32] = np.nan  # a shelf
    values[..., :16] = np.nan  # a tile of land
    values[20:30, :, 16:32] = np.nan  # one that falls dry
    run = train(tmp_path, "sea", values, "source.tiles={x: 4}", inline=inline)
    (line,) = faults_in(run)
    assert "declared as missing" in line
    assert (errors_of(run, values[30:]) < 0.7).all()
    billow.resume(run.folder, "limits.steps_after_end=42", inline=True)
    billow.export(run.folder, out=tmp_path / "sea.safetensors", allow_failing=True)
    exported = billow.load_model(tmp_path / "sea.safetensors")
    np.testing.assert_array_equal(exported(values[:1]), billow.load_model(run.folder)(values[:1]))
    assert billow.evaluate(run.folder, tmp_path / "sea.nc", out=tmp_path / "scores")["samples"]


def test_a_model_masks_a_level_that_holds_only_the_fill_value(tmp_path):
    values = sea()
    values[:, 2] = values[..., :16] = -9999
    model = billow.load_model(train(tmp_path, "sea", values, "limits.steps_after_end=0").folder)
    masked = np.where(values == -9999, np.nan, values)
    np.testing.assert_array_equal(model(values[:2]), model(masked[:2]))


def test_so_does_the_memory_of_a_rollout(tmp_path):
    values = sea()
    values[:, 2] = values[..., :16] = -9999
    memory = "transforms.chain.0.history=4", "learners.model.memory=2"
    run = train(tmp_path, "sea", values, *memory, "learners.model.network.history=3")
    state = values[:4].reshape(1, -1, 64)
    masked = np.where(state == -9999, np.nan, state)
    model = billow.load_model(run.folder)
    np.testing.assert_array_equal(model.rollout(state, 2), model.rollout(masked, 2))


def test_boxes_that_all_lose_their_valid_cells_are_a_fault(tmp_path):
    values = sea()
    values[44:] = np.nan
    run = train(tmp_path, "blown", values, "source.tiles={x: 4}")
    assert any("no box has a valid cell" in text for text in faults_in(run))


@pytest.mark.parametrize(("size", "times"), [(1e5, [7]), (1e5, slice(None)), (1e30, [7])])
def test_one_huge_cell_sets_no_scale(tmp_path, size, times):
    clean = waves(48, 64)[:, None]
    values = clean.copy()
    values[times, 0, 11] = size
    run = train(tmp_path, "huge", values)
    assert errors_of(run, clean) < 0.5


@pytest.mark.parametrize("ponds", [1, 6])
@pytest.mark.parametrize("rounding", [1e-7, 1e-16])
def test_ponds_above_a_sea_at_rest_are_data(tmp_path, ponds, rounding):
    values = 0.05 * waves(24, 1000)[:, None]
    values[:6] *= rounding
    values[..., 100 : 100 + 150 * ponds : 150] = 0.6
    run = train(tmp_path, "flood", values, "limits.steps_after_end=0")
    assert faults_in(run) == []
