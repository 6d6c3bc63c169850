"""A loaded model is differentiable, checks what it can see, and leaves its caller alone."""

import random
from types import MappingProxyType

import numpy as np
import pandas as pd
import pytest
import pyvista
import torch
import xarray
import yaml

import billow
from learners.deploy import safetensors_file
from tests.integration.pytorch import kit
from tests.support import entries
from workflow.commands.cli.app import main

pytestmark = pytest.mark.medium


@pytest.mark.parametrize("name", ["parameters", "memory", "fill values", "walls"])
def test_a_rollouts_derivative_is_that_of_finite_differences(name):
    model = entries.train(name, "run")
    frames, keywords = entries.arguments(name)
    valid = np.where(frames == entries.FILL, 0.0, np.cos(entries.X))

    def total(shift, xp):
        changed = {"parameters": {"speed": 0.5 + shift}} if keywords["parameters"] else {}
        if "given" in keywords:
            changed["given"] = xp.asarray(keywords["given"]) * (1 + shift)
        state = xp.asarray(frames) + shift * xp.asarray(valid)
        return model.rollout(state, 4, **keywords | changed)[..., 2:].sum()

    shift = torch.zeros((), dtype=torch.float64, requires_grad=True)
    total(shift, torch).backward()
    assert float(shift.grad) == pytest.approx((total(3e-3, np) - total(-3e-3, np)) / 6e-3, rel=0.02)


def test_parameters_are_any_mapping_and_the_model_prints_briefly():
    model = entries.train("parameters", "run")
    frames, _ = entries.arguments("parameters")
    expected = model(frames, parameters={"speed": 0.5})
    for named in (pd.Series({"speed": 0.5, "case": "a"}), MappingProxyType({"speed": 0.5})):
        assert model(frames, parameters=named) == pytest.approx(expected)
        assert model.rollout(frames, 1, parameters=named)[0] == pytest.approx(expected)
        assert model(torch.tensor(frames), parameters=named).detach() == pytest.approx(expected)
    fitted = torch.nn.ParameterDict({"speed": torch.tensor(0.5)})
    model.rollout(frames, 2, parameters=fitted).sum().backward()
    assert fitted["speed"].grad
    first, *others = repr(model).splitlines()
    assert "kit:conv" in first
    assert [line.split()[0] for line in others[:3]] == ["input", "target", "parameters:"]
    assert [line.strip() for line in others[3:]] == str(model.verdict).splitlines()


@pytest.mark.parametrize("flag", ["sped=1", "speed", "speed=nan"])
def test_infer_refuses_a_wrong_parameter(capsys, flag):
    entries.train("parameters", "run")
    entries.write("parameters", "new.bp5", 3)
    with pytest.raises(SystemExit, match=r"^2$"):
        raise SystemExit(main(["infer", "run", "--on=new.bp5", "--out=p.bp5", "--parameter", flag]))
    assert "--parameter" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("axis", "warned"),
    [
        ("{min: 0.003, max: 0.3, log: true, count: 7}", [1e-5, 0.0, 30.0]),
        ("[0.003, 0.006, 0.01, 0.03, 0.06, 0.1, 0.3]", [1e-5, 0.0, 30.0]),
        ("{min: 0.003, max: 0.3, count: 7}", [0.45, 30.0]),
    ],
)
def test_a_parameter_is_judged_on_the_scale_of_its_design(caplog, axis, warned):
    entries.train("parameters", "run", f"source.ensemble.parameters.speed={axis}")
    for speed in (1e-5, 0.0, 0.45, 30.0):
        caplog.clear()
        kit.load()(entries.arguments("parameters")[0], parameters={"speed": speed})
        assert ("far outside" in caplog.text) == (speed in warned), speed


@pytest.mark.parametrize(("name", "warnings"), [("steady mesh", 1), ("walls", 0)])
def test_every_entry_warns_of_a_moved_mesh_if_the_model_sees_its_place(caplog, name, warnings):
    model = entries.train(name, "run")
    moved = [model.examples[n][:1] + 20 * (n == "positions") for n in entries.ON_MESH["inputs"]]
    file = entries.write(name, "moved.bp5", 3, shift=20)
    for call in (
        lambda: kit.load()(*moved),
        lambda: kit.load()(*map(torch.tensor, moved)),
        lambda: kit.load().predict(file),
        lambda: billow.evaluate("run", on=file),
        lambda: main(["infer", "run", "--on", file, "--out", "p.bp5"]),
    ):
        caplog.clear()
        call()
        assert caplog.text.count("The mesh lies in the region") == warnings


@pytest.mark.parametrize("convert", [np.asarray, torch.tensor])
def test_a_call_refuses_swapped_axes_and_warns_once_of_another_grid(caplog, convert):
    producer = {"use": kit.wave, "cells": [4, 6]}
    kit.run(kit.config("torch.nn:PReLU", producer=producer))
    model = kit.load()
    for grid in ((4, 6), (6, 5), (6, 5)):
        model(convert(np.ones((1, 1, *grid))))
    for call in (model, model, lambda state: model.rollout(state, 2)):
        with pytest.raises(billow.DataError, match="with its axes swapped"):
            call(convert(np.ones((1, 1, 6, 4))))
    assert caplog.text.count("cells, but the model uses (4, 6)") == 1


def finer():
    return torch.nn.Sequential(torch.nn.Upsample(scale_factor=2), torch.nn.PReLU())


def test_a_coarse_input_is_compared_with_its_own_grid(caplog):
    fine = np.sin(np.arange(12.0)[:, None] + np.arange(8))
    fields = {"fine": (("time", "x"), fine), "coarse": (("time", "x2"), fine[:, ::2])}
    data = xarray.Dataset(fields, {"x": np.arange(8) / 2, "x2": np.arange(4.0)})
    data.to_netcdf("pairs.nc")
    inputs = entries.stage("Channels", records=["coarse"], name="input")
    config = kit.config(finer, inputs, entries.stage("Channels", records=["fine"]))
    layout = {"fields": {n: {"axes": ["time", "x"]} for n in fields}, "coordinates": {"x": "x"}}
    kit.run(config | {"source": {"contact": "pairs.nc", "layout": layout}})
    wider = data[["coarse"]].assign_coords(x2=2 * data.x2)
    for i, new in enumerate([data, data[["coarse"]], data.drop_vars("fine"), wider]):
        new.to_netcdf(f"new{i}.nc")
        assert kit.load().predict(f"new{i}.nc")["target"].shape == (1, 1, 8)
        assert ("but the model uses" in caplog.text) == (new is wider)


def test_a_surface_from_stl_equals_that_from_vtp(capsys):
    for i in range(3):
        surface = pyvista.Sphere(radius=1 + i / 9, theta_resolution=5 + i, phi_resolution=5)
        surface.clear_data()
        surface.save("new.stl")
        surface.cell_data["p"] = surface.cell_centers().points[:, 0] ** 2
        surface.save(f"design{i}.vtp")
    assert main(["init", "--from", "design*.vtp", "--axes", "trajectory"]) == 0
    kit.run(yaml.safe_load(capsys.readouterr().out), "limits.steps_after_end=3")
    found, expected = (kit.load().predict(file)["target"] for file in ("new.stl", "design2.vtp"))
    assert found == pytest.approx(expected, abs=1e-5)


def test_an_export_without_room_for_examples_keeps_their_shapes(monkeypatch):
    kit.run(kit.config(producer={"use": kit.wave, "cells": 1000}))
    monkeypatch.setattr(safetensors_file, "EXAMPLE_BYTES", 1000)
    whole, model = kit.load(), kit.load(billow.export("run", "m.safetensors", allow_failing=True))
    assert model.examples["input"].shape == (0, 1, 1000)
    x = whole.examples["input"]
    assert model(torch.tensor(x)).detach() == pytest.approx(whole(x))
    with pytest.raises(billow.DataError, match="leading axis"):
        model(x[0])
    with pytest.raises(billow.DataError, match="no `examples` if they are large"):
        model.predict(model.examples)


def test_loading_leaves_all_generators_alone():
    def generators():
        queued = torch.cuda._lazy_seed_tracker.get_calls()  # the seed that GPUs would get
        states = torch.get_rng_state(), np.random.get_state()[1]
        return [*queued, random.getstate(), *(state.tolist() for state in states)]

    kit.run(kit.config({"use": "torch.nn:LazyConv1d", "out_channels": 1, "kernel_size": 1}))
    torch.manual_seed(101)
    before = generators()
    kit.load().module()
    assert generators() == before


def test_a_pytorch_without_torchscript_is_named(monkeypatch):
    kit.run(kit.config())
    monkeypatch.delattr(torch.jit, "trace", raising=False)
    with pytest.raises(billow.ConfigError, match=r"PyTorch 2\.\S+ has no TorchScript.*onnx"):
        billow.export("run", "m.pt", format="torchscript", allow_failing=True)
