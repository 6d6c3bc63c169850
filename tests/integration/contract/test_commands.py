"""Every command makes the same samples from a source, or refuses it in the same words."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
import xarray as xr

import billow
from tests.integration.contract import kit
from tests.integration.contract.kit import (
    CLIMATE,
    LAZY,
    NEXT,
    PARAMETERS,
    SEEN,
    SPY,
    climate,
    command,
    config,
    run,
    save,
    waves,
    write,
)
from workflow.commands.cli.app import main
from workflow.commands.evaluation.checkpoint_samples import held_out_samples
from workflow.state.checkpoint import list_checkpoints

TWO_LEVELS = {**LAZY, "out_channels": 2}


def ensemble():
    members = {"parameters": {"speed": [1, 2, 3]}, "concurrency": 2}
    source = {"producer": {"use": f"{kit.__name__}:waves"}, "ensemble": members}
    return config(source, NEXT, PARAMETERS, SPY), save("on.yaml", {"source": source}), 15


def trajectories():
    with h5py.File("on.h5", "w") as file:
        file["u"] = [[output["u"] for output in waves(seed)] for seed in range(3)]
    layout = {"fields": {"u": {"axes": ["trajectory", "time", "y", "x"]}}}
    return config({"contact": "on.h5", "layout": layout}, NEXT, SPY), "on.h5", 15


def secondary_stream():
    write("u.bp5", waves(1))
    write("k.bp5", ({"k": output["u"]} for output in waves(2)))
    source = {"contact": "u.bp5", "secondary_streams": {"k": "k.bp5"}}
    return config(source, {**NEXT, "given": ["k"]}, SPY), "u.bp5 k.bp5", 5


def unused_parameter():
    write("train.bp5", waves(1), {"speed": 2.0})
    write("on.bp5", waves(1), {"energy": 7.0, "speed": 2.0})
    return config({"contact": "train.bp5"}, NEXT, PARAMETERS, SPY), "on.bp5", 5


def no_layout():
    write("train.bp5", waves(1, outputs=7))
    with h5py.File("on.h5", "w") as file:
        file["u"], file["time"] = [output["u"] for output in waves(1, outputs=7)], np.arange(7.0)
        file["y"], file["x"] = np.arange(4.0), np.arange(6.0)
    return config({"contact": "train.bp5"}, NEXT, SPY), "on.h5", 6


def on_climate(change, file="on.nc"):
    climate().to_netcdf("train.nc")
    other = change(climate())
    other.to_zarr(file, consolidated=False) if file.endswith("zarr") else other.to_netcdf(file)
    source = {"contact": "train.nc", "layout": CLIMATE}
    return config(source, {**NEXT, "interval_s": 3600}, SPY, network=TWO_LEVELS), file, 7


def from_greenwich(data):
    """The same globe, with longitudes from -180."""
    lon = ("lon", (data.lon.values + 180) % 360 - 180, data.lon.attrs)
    return data.assign_coords(lon=lon).sortby("lon")


def shuffled(data):
    data = from_greenwich(data).isel(level=[1, 0], lat=slice(None, None, -1))
    return data.transpose("lon", "level", "time", "lat")


def other_order():
    return on_climate(shuffled)


def other_names():
    return on_climate(lambda data: shuffled(data).rename(lat="y", lon="x"))


@pytest.mark.medium
@pytest.mark.parametrize(
    "case",
    [
        ensemble,
        trajectories,
        secondary_stream,
        unused_parameter,
        no_layout,
        other_order,
        other_names,
    ],
)
def test_all_commands_make_the_same_samples(case, caplog):
    settings, on, count = case()
    SEEN.clear()
    assert main(["check", save("config.yaml", settings)]) == 0
    ((tried,),) = SEEN.values()
    SEEN.clear()

    run(settings, f"validation.data={json.dumps(on.split())}")
    trained = sorted(SEEN["run"])
    assert len(set(trained)) == count
    assert tried in trained
    assert sorted(SEEN["validation"][-count:]) == trained
    kept = held_out_samples(list_checkpoints(Path("run"))[0])
    arrays = ([sample.arrays[name] for name in ("input", "target")] for sample in kept)
    assert sorted(np.concatenate(pair, dtype="f").tobytes() for pair in arrays) == trained

    assert main(["export", "run", "--out", "model.safetensors", "--allow-failing"]) == 0
    for model in (["run"], ["model.safetensors", "--trust", "tests"]):
        for name, stream in (("evaluate", "test"), ("infer", "infer")):
            assert command(name, *model, "--on", *on.split()) == 0
            assert sorted(SEEN.pop(stream)) == trained
    assert "but the model" not in caplog.text


def in_celsius(data):
    data.u.attrs["units"] = "degC"
    return data


@pytest.mark.medium
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (in_celsius, "'u/0' has the unit degC, but the model uses K"),
        (
            lambda data: data.assign_coords(level=["low", "top"]),
            "'u' has the components (low, top), but the model uses (low, high)",
        ),
    ],
)
def test_all_commands_refuse_other_data_in_the_same_words(change, words, capsys):
    settings, on, _ = on_climate(change)
    run(settings, "limits.max_steps=2")
    for name in ("evaluate", "infer"):
        assert command(name, "run", "--on", on) == 2
        assert words in " ".join(capsys.readouterr().err.split())
    change(climate(hours=20)).to_netcdf("longer.nc")
    attempts = (
        lambda: run(settings, f"validation.data={on}", out="validated"),
        lambda: run(settings, f"source.contact={on}", "learners.model.init_from=run", out="tuned"),
        lambda: billow.resume("run", "source.contact=longer.nc", "limits={}", inline=True),
    )
    for attempt in attempts:
        with pytest.raises(billow.RunFailed) as refusal:
            attempt()
        assert words in str(refusal.value)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:The data type")
@pytest.mark.parametrize(("file", "format"), [("on.zarr", None), ("on.nc", "NETCDF3_64BIT")])
def test_labels_are_read_from_each_format(file, format, monkeypatch):
    write_file = xr.Dataset.to_netcdf
    monkeypatch.setattr(xr.Dataset, "to_netcdf", lambda *given: write_file(*given, format=format))
    settings, on, _ = on_climate(shuffled, file)
    SEEN.clear()
    run(settings, "validation.data=train.nc")
    assert command("evaluate", "run", "--on", on) == 0
    assert SEEN["test"] == SEEN["run"]


@pytest.mark.medium
@pytest.mark.parametrize("coordinates", [CLIMATE["coordinates"], {"y": "lat"}])
def test_each_file_of_a_series_is_reordered_or_dropped_also_in_tiles(coordinates):
    Path("parts").mkdir()
    climate(0).to_netcdf("parts/1.nc")
    shuffled(climate(8)).to_netcdf("parts/2.nc")
    climate(16).assign_coords(level=["a", "b"]).to_netcdf("parts/3.nc")
    climate(hours=16).to_netcdf("whole.nc")
    source = {
        "contact": "parts/*.nc",
        "layout": CLIMATE | {"coordinates": coordinates},
        "tiles": {"x": 2},
    }
    settings = config(source, {**NEXT, "interval_s": 3600}, SPY, network=TWO_LEVELS)
    SEEN.clear()
    summary = run(settings, "validation.data=whole.nc")
    assert (len(SEEN["run"]), SEEN["run"]) == (30, SEEN["validation"])
    assert summary["ledger_closed"]
    assert any("(a, b), but the model uses (low, high)" in text for text in summary["warnings"])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (
            lambda data: data.assign_coords(lat=data.lat + 30),
            "4 coordinates from -15 to 75, but the model uses 4 coordinates from -45 to 45",
        ),
        (lambda data: data.rename(lat="a", lon="b"), "x: b, y: a), but the model uses"),
    ],
)
def test_what_may_be_meant_is_scored_with_one_warning(change, words, caplog):
    settings, on, _ = on_climate(change)
    run(settings)
    assert command("evaluate", "run", "--on", on) == 0
    assert caplog.text.count(words) == 1


def beam(seed, speed):
    unit = "m" if speed == 2 else "s"
    for output in waves(seed, shape=(8,)):
        yield {"particles": {"e": {"q": output["u"]}}, "units": {"e/q": unit}}


def test_a_member_with_other_particle_units_is_dropped_and_own_iterations_are_kept():
    members = {"parameters": {"speed": [1, 2, 3, 4]}}
    source = {"producer": {"use": beam}, "ensemble": members}
    take = {"use": "transforms.subsample:Subsample", "particles": 8}
    settings = config(source, take, {"use": "transforms.columns:Columns", "records": ["q"]})
    settings["learners"]["model"] = {
        "use": "learners.mixture:CloudMixture",
        "points": 8,
        "features": 1,
    }
    summary = run(settings)
    assert (summary["frames_dropped"], summary["ledger_closed"]) == (6, True)
    assert any("'e/q' has the unit m, but the model uses s" in w for w in summary["warnings"])
    for sample in held_out_samples(list_checkpoints(Path("run"))[0]):
        assert sample.member.iteration == sample.member.step
