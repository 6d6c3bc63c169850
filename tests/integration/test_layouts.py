"""Generated configs learn from output that is not openPMD, and the other commands read it too."""

import json

import adios2
import numpy as np
import pytest
import yaml

import billow
from tests.support.sources.array_files import heat, write_bp, write_cf, write_hdf5, write_vtx
from workflow.commands.cli.app import main
from workflow.migrations import resume_state
from workflow.streams.layouts.spec import SourceLayout

pytestmark = pytest.mark.slow


def command(*words):
    return main([str(word) for word in words])


def generate(source, capsys):
    assert command("init", "--from", source) == 0
    config = source.with_name("generated.yaml")
    config.write_text(capsys.readouterr().out)
    return config


def read(path, name):
    with adios2.Stream(str(path), "r") as stream:
        return [
            stream.read(name)[0] for _ in stream.steps() if name in stream.available_variables()
        ]


def test_trajectories_are_trained_on_resumed_and_evaluated(tmp_path, capsys):
    fields = np.stack([heat(8, (12, 10), seed) for seed in range(4)])
    arrays = {
        "t0_fields/T": fields,
        "t0_fields/wall": fields[:, 0] > 300,
        "scalars/nu": np.arange(4.0),
        **{
            f"dimensions/{axis}": np.arange(n) / 2
            for axis, n in [("time", 8), ("x", 12), ("y", 10)]
        },
    }
    constant = {f"{name}/time_varying": False for name in ("t0_fields/wall", "scalars/nu")}
    source = write_hdf5(tmp_path / "well.hdf5", arrays, constant)
    config, short = generate(source, capsys), "limits.steps_after_end=60"
    assert command("check", config) == 0
    assert "dry run passed" in capsys.readouterr().out
    whole = billow.run(config, short, out=tmp_path / "whole", inline=True).summary
    assert whole["loss_last"] < 0.8 * whole["loss_first"]
    first = billow.run(config, short, "limits.max_steps=10", out=tmp_path / "run", inline=True)
    resumed = billow.resume(first.folder, "limits.max_steps=null", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
    assert command("evaluate", first.folder, "--on", source, "--out", tmp_path / "scores") == 0


def test_an_export_forecasts_a_source_without_steps(tmp_path, capsys):
    fields = heat(12, (12, 10))
    steps = [{"T": u, "step": 5 * n, "time": 1.25 * n} for n, u in enumerate(fields)]
    config = generate(write_bp(tmp_path / "heat.bp", steps), capsys)
    run = billow.run(config, "limits.steps_after_end=5", out=tmp_path / "run", inline=True)
    model, out = tmp_path / "model.safetensors", tmp_path / "predictions.bp5"
    assert command("export", run.folder, "--out", model, "--allow-failing") == 0
    bare = write_bp(tmp_path / "bare.bp", [{"T": u} for u in fields])
    assert command("infer", model, "--on", bare, "--out", out) == 0
    expected = billow.load_model(model).predict({"input": fields[:, None]})["target"]
    np.testing.assert_allclose(read(out, "forecast/target"), expected, rtol=1e-5)
    assert read(out, "forecast_iteration")[:2] == [5, 10]


def test_a_graph_network_learns_diffusion_on_a_mesh(tmp_path, capsys):
    values, _, _ = write_vtx(tmp_path / "mesh.bp", 20)
    run = billow.run(generate(tmp_path / "mesh.bp", capsys), out=tmp_path / "run", inline=True)
    model, out = tmp_path / "model.safetensors", tmp_path / "predictions.bp5"
    assert command("export", run.folder, "--out", model, "--allow-failing") == 0
    assert command("infer", model, "--on", tmp_path / "mesh.bp", "--out", out) == 0
    errors = np.array(read(out, "prediction/target"))[:, 0] - values[1:]
    assert errors.std() < 0.3 * np.diff(values, axis=0).std()
    assert command("evaluate", run.folder, "--on", tmp_path / "mesh.bp") == 0


def test_the_members_of_an_ensemble_may_write_npy(tmp_path, capsys):
    np.save(tmp_path / "u.npy", heat(8, (6, 8)))
    assert command("init", "--from", tmp_path / "u.npy", "--axes", "time,y,x") == 0
    config = yaml.safe_load(capsys.readouterr().out)
    ensemble = {"command": ["cp", config["source"]["contact"], "."], "members": 3}
    config["source"] = {"layout": config["source"]["layout"], "ensemble": ensemble}
    run = billow.run(config, "limits.steps_after_end=0", out=tmp_path / "run", inline=True)
    assert run.summary["ledger"]["transformed"] == 3 * 4  # windows of five outputs


def test_a_config_without_a_layout_is_told_how_to_get_one(tmp_path, capsys):
    source = write_hdf5(tmp_path / "heat.h5", {"u": heat(), "t": np.arange(12.0)})
    assert command("check", generate(source, capsys), "source.layout=null") == 2
    assert "billow init --from" in capsys.readouterr().err


def scores(model, source):
    folder = source.with_name(f"scores-{model.name}-{source.name}")
    assert command("evaluate", model, "--on", source, "--out", folder) == 0
    return json.loads((folder / "vrmse.json").read_text())


def test_a_model_takes_the_interval_and_knows_units_and_directions(tmp_path, capsys):
    hours = np.cumsum(np.random.default_rng(0).uniform(1, 3, 12))
    u, lat = heat(12, (6, 8)), np.arange(6)
    source = write_cf(tmp_path / "train.nc", hours, u, lat=lat, units="K")
    config = generate(source, capsys)
    run = billow.run(config, "limits.steps_after_end=5", out=tmp_path / "run", inline=True)
    assert "7 become training samples and 1 validation" in config.read_text()
    assert run.summary["ledger"]["transformed"] == 7 + 1
    model, out = tmp_path / "model.safetensors", tmp_path / "predictions.bp5"
    assert command("export", run.folder, "--out", model, "--allow-failing") == 0

    turned = write_cf(tmp_path / "turned.nc", hours, u[:, ::-1], lat=lat[::-1], units="kelvin")
    found = scores(run.folder, turned)
    assert found == scores(run.folder, source)
    assert list(found["steps"]) == [str(n) for n in range(1, 12)]
    assert command("infer", model, "--on", turned, "--out", out) == 0
    intervals = {"interval_s": 3600 * np.diff(hours)}
    expected = billow.load_model(model).rollout(u[:-1, None], 1, parameters=intervals)[:, 0]
    np.testing.assert_allclose(read(out, "prediction/target"), expected, rtol=1e-6)

    celsius = write_cf(tmp_path / "celsius.nc", hours, u - 273.15, lat=lat, units="degC")
    for verb in ("evaluate", "infer"):
        assert command(verb, model, "--on", celsius, "--out", tmp_path / f"{verb}.bp5") != 0
        assert "unit degC, but the model uses K" in capsys.readouterr().err


def test_a_model_from_before_axes_were_reversed_keeps_its_order(tmp_path, capsys, monkeypatch):
    source = write_cf(tmp_path / "down.nc", np.arange(12), lat=-np.arange(6))
    config = generate(source, capsys)
    settings = "limits.steps_after_end=5", "source.layout.ascending=false"
    whole = billow.run(config, *settings, out=tmp_path / "whole", inline=True)
    folder, model = tmp_path / "run", tmp_path / "model.safetensors"
    with monkeypatch.context() as earlier:
        options = {"mode": "json", "exclude_defaults": True, "exclude": {"ascending"}}
        earlier.setattr(SourceLayout, "to_stored", lambda self: self.model_dump(**options))
        earlier.setattr("workflow.state.checkpoint.FORMAT", 13)
        billow.run(config, *settings, "limits.max_steps=2", out=folder, inline=True)
    monkeypatch.setitem(resume_state.STEPS, 15, lambda stored: None)  # its state has that form
    saved = yaml.safe_load((folder / "config.yaml").read_text())
    del saved["source"]["layout"]["ascending"]
    (folder / "config.yaml").write_text(yaml.safe_dump(saved))
    assert command("export", folder, "--out", model, "--allow-failing") == 0
    same_rows = write_cf(tmp_path / "up.nc", np.arange(12), lat=np.arange(6))
    for trained in (folder, model):
        assert scores(trained, source) == scores(trained, same_rows)
    resumed = billow.resume(folder, "limits.max_steps=null", inline=True)
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]
