"""Baselines and the scores of fields, against their definitions."""

import csv

import numpy as np
import pytest
import torch

import billow
from tests.integration.contract.kit import CLIMATE, NEXT, climate, config, run, waves, write
from tests.integration.scores.kit import PAIRS, evaluated, exported, identity
from workflow.commands.cli.app import main
from workflow.config.loader import parse

HOURLY = {**NEXT, "interval_s": 3600}
TWO = {"use": "torch.nn:LazyConv2d", "out_channels": 2, "kernel_size": 1}


def weighted_vrmse(prediction, truth, weights):
    """Of arrays (samples, channels, y, x)."""
    weights = np.broadcast_to(weights, truth.shape)

    def mean(values):
        return np.average(values, axis=(2, 3), weights=weights, keepdims=True)

    return np.sqrt(mean((prediction - truth) ** 2) / mean((truth - mean(truth)) ** 2)).mean()


def test_persistence_needs_a_target_that_is_a_later_state_of_an_input():
    outputs = [{"x": o["u"][0], "y": 2 * o["u"][0]} for o in waves(0, outputs=12, shape=(1, 16))]
    source = {"contact": write("train.bp5", outputs)}
    mapping = [PAIRS[1], {**PAIRS[2], "records": ["y"]}]
    network = {"use": identity}
    summary = run(config(source, *mapping, network=network))
    assert {*summary["baselines"]["baselines"]} == {"input", "mean"}
    summary = run(config(source, {**NEXT, "records": ["x"]}, network=network), out="next")
    x = outputs[0]["x"]
    expected = np.sqrt(np.square(np.roll(x, 1) - x).mean()) / x.std()
    assert summary["baselines"]["baselines"]["persistence"] == pytest.approx(expected, rel=1e-5)


class Noise(torch.nn.Conv1d):
    """Draws from the standard normal distribution."""

    def __init__(self):
        super().__init__(1, 1, 1)

    def forward(self, x):
        return 0 * super().forward(x) + torch.randn_like(x)


@pytest.mark.medium
@pytest.mark.parametrize("batch_size", [1, 4])
def test_a_calibrated_stochastic_model_beats_the_mean(batch_size):
    noise = [{"u": u} for u in np.random.default_rng(0).normal(size=(24, 2048))]
    settings = config({"contact": write("train.bp5", noise)}, network={"use": Noise})
    scores = run(settings, f"replay.batch_size={batch_size}")["baselines"]
    root = np.sqrt(np.pi)
    assert (scores["metric"], scores["beaten_by"]) == ("CRPS of target", [])
    assert scores["value"] == pytest.approx(1 / root, rel=0.03)
    expected = {"persistence": 2 / root, "mean": np.sqrt(2) / root}
    assert scores["baselines"] == pytest.approx(expected, rel=0.03)
    again = evaluated("run")["one_step"]
    assert again["crps"] == pytest.approx(1 / root, rel=0.03)
    assert again["persist_crps"] == pytest.approx(scores["baselines"]["persistence"], rel=1e-5)


def inversion(*, is_ambiguous):
    """Each of seven spectra belongs to one flow or, if it is ambiguous, to that or its opposite."""
    rng = np.random.default_rng(0)
    spectra = rng.lognormal(size=(7, 8))
    with billow.Writer("flow.bp5", spacing=1.0) as writer:
        for step in range(280 if is_ambiguous else 21):
            state = step % 7
            sign = rng.choice([-1, 1]) if is_ambiguous else 1
            v = rng.normal(sign * 0.1 * (1 + state), 0.001, 64)
            electrons = {"position": rng.random((64, 1)) * 8, "v": v}
            power = spectra[state] * rng.lognormal(0, 0.01, 8)
            writer.write(step, {"power": power}, particles={"e": electrons})
    settings = config(
        {"contact": "flow.bp5"},
        {"use": "transforms.subsample:Subsample", "species": "e", "particles": 32},
        {"use": "transforms.columns:Columns", "species": "e", "records": ["v"]},
        {"use": "transforms.spectrum:LogSpectrum", "frequencies": 8, "record": "power"},
    )
    settings["learners"]["model"] = {
        "use": "learners.inversion:SpectrumInversion",
        "spectra": {"spectrum": 8},
        "autoencoder": {"use": "learners.mixture:CloudMixture", "points": 32, "features": 1},
    }
    overrides = ["validation.every=3", "replay.batches_per_sample=0.2", "replay.micro_batches=2"]
    baseline = run(settings, *overrides)["baselines"]["baselines"]["nearest spectrum"]
    assert main(["evaluate", "run", "--draws", "2", "--out", "scores"]) == 0
    with open("scores/inversion.csv") as file:
        return baseline, {row["of"]: float(row["crps_e/v"]) for row in csv.DictReader(file)}


@pytest.mark.medium
def test_the_nearest_spectrum_is_found_in_the_training_data_of_all_shards():
    baseline, by_evaluate = inversion(is_ambiguous=False)
    assert baseline < 0.001
    assert by_evaluate["nearest training samples"] == pytest.approx(baseline, rel=1e-3)


@pytest.mark.medium
def test_several_neighbours_are_drawn_where_the_answer_is_ambiguous():
    baseline, by_evaluate = inversion(is_ambiguous=True)
    assert by_evaluate["nearest training samples"] == pytest.approx(baseline, rel=1e-3)
    assert baseline < 0.8 * by_evaluate["nearest training sample"]


def globe(latitudes=(-80.0, -30.0, 20.0, 70.0)):
    data = climate(hours=24).assign_coords(lat=("lat", list(latitudes)))
    data["u"] = 280 + (data.u - 280) * np.array([8, 1, 1, 4])[:, None]
    return data


@pytest.mark.medium
@pytest.mark.parametrize(
    ("latitudes", "widths"), [((-80, -30, 20, 70), 1), ((-80, -60, 0, 70), [20, 40, 65, 70])]
)
def test_cells_count_by_their_area_on_the_sphere(latitudes, widths):
    data = globe(np.array(latitudes, float))
    data.to_netcdf("globe.nc")
    settings = config({"contact": "globe.nc", "layout": CLIMATE}, HOURLY, network=TWO)
    scores = run(settings, "validation.data=globe.nc")["baselines"]
    u, weights = data.u.values, (np.cos(np.radians(latitudes)) * widths)[:, None]
    prediction = exported("run").predict({"input": u[:-1]})["target"]
    expected = {"model": weighted_vrmse(prediction, u[1:], weights), "samples": 23}
    expected["persistence"] = weighted_vrmse(u[:-1], u[1:], weights)
    assert expected["model"] != pytest.approx(weighted_vrmse(prediction, u[1:], 1), rel=1e-3)
    assert evaluated("run", "--on", "globe.nc")["one_step"] == pytest.approx(expected, rel=1e-4)
    assert scores["metric"] == "VRMSE of target (weighted by cell size)"
    assert scores["value"] == pytest.approx(expected["model"], rel=1e-4)


def test_the_weights_follow_latitudes_that_are_read_as_they_decrease():
    data = globe((85.0, 60.0, 35.0, 10.0))
    data.to_netcdf("globe.nc")
    layout = {**CLIMATE, "ascending": False}
    run(config({"contact": "globe.nc", "layout": layout}, HOURLY, network=TWO))
    u, weights = data.u.values, np.cos(np.radians(data.lat.values))[:, None]
    found = evaluated("run", "--on", "globe.nc")["one_step"]["persistence"]
    assert found == pytest.approx(weighted_vrmse(u[:-1], u[1:], weights), rel=1e-4)


def test_the_weights_follow_a_crop_and_a_coarsening():
    data = globe()
    data.to_netcdf("globe.nc")
    crop = {"use": "transforms.fields:Crop", "region": [[1, 4], [0, 6]]}
    coarsen = {"use": "transforms.fields:Coarsen", "factor": [1, 2]}
    run(config({"contact": "globe.nc", "layout": CLIMATE}, crop, coarsen, HOURLY, network=TWO))
    u = data.u.values[:, :, 1:].reshape(24, 2, 3, 3, 2).mean(axis=-1)
    expected = weighted_vrmse(u[:-1], u[1:], np.cos(np.radians(data.lat.values[1:]))[:, None])
    found = evaluated("run", "--on", "globe.nc")["one_step"]["persistence"]
    assert found == pytest.approx(expected, rel=1e-4)


def test_cells_count_by_a_given_field_of_their_areas():
    data = globe()
    data["areacello"] = ("lat", "lon"), np.random.default_rng(1).uniform(1, 9, (4, 6))
    data.to_netcdf("globe.nc")
    fields = {**CLIMATE["fields"], "areacello": {"axes": ["y", "x"], "static": True}}
    source = {"contact": "globe.nc", "layout": {**CLIMATE, "fields": fields}}
    run(config(source, {**HOURLY, "given": ["areacello"]}, network=TWO))
    scores, u = evaluated("run", "--on", "globe.nc"), data.u.values
    assert scores["cells"] == "weighted by areacello"
    expected = weighted_vrmse(u[:-1], u[1:], data.areacello.values)
    assert scores["one_step"]["persistence"] == pytest.approx(expected, rel=1e-4)


def humidity(sizes):
    data = globe().isel(level=[0, 1, 0, 1]).assign_coords(level=("level", [50.0, 250, 600, 925]))
    data["u"] = data.u * np.array(sizes)[:, None, None]
    data["surface"] = data.u.isel(level=3, drop=True) * 2
    data.to_netcdf("q.nc")
    return data.u.values, np.cos(np.radians(data.lat.values))[:, None]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("sizes", "axis"), [((1e-6, 1e-4, 1e-3, 1e-2), "component"), ([1] * 4, "z")]
)
def test_init_gives_levels_their_own_scales_if_they_differ(sizes, axis, capsys, caplog):
    u, weights = humidity(sizes)
    assert main(["init", "--from", "q.nc"]) == 0
    settings = parse(capsys.readouterr().out, "init")[0]
    assert settings["source"]["layout"]["fields"]["u"]["axes"] == ["time", axis, "y", "x"]
    run(settings, "limits.max_steps=2")
    assert "normalised together" not in caplog.text
    channels = evaluated("run", "--on", "q.nc")["channels"]
    levels = [scores["persistence"] for name, scores in channels.items() if "surf" not in name]
    assert np.mean(levels) == pytest.approx(weighted_vrmse(u[:-1], u[1:], weights), rel=1e-4)


def test_levels_on_the_grid_are_scored_one_by_one(caplog):
    u, weights = humidity((1e-6, 1e-4, 1e-3, 1e-2))
    layout = {**CLIMATE, "fields": {"u": {"axes": ["time", "z", "y", "x"]}}}
    network = {"use": "torch.nn:LazyConv3d", "out_channels": 1, "kernel_size": 1}
    settings = config({"contact": "q.nc", "layout": layout}, PAIRS[0], HOURLY, network=network)
    scores = run(settings, "validation.data=q.nc")["baselines"]
    assert "level by level along level" in scores["metric"]
    assert scores["beaten_by"] == ["persistence", "mean"]
    expected = weighted_vrmse(u[:-1], u[1:], weights)
    assert scores["baselines"]["persistence"] == pytest.approx(expected, rel=1e-4)
    assert "normalised together" in caplog.text
