"""Arrays beside the grid arrive as they were sent, and any of them can be input or target."""

import json
from pathlib import Path

import adios2
import numpy as np
import openpmd_api
import pytest
import torch
from torch import nn

import billow
from tests.integration.pytorch import kit
from workflow.commands.cli.app import main

GRID = (8, 12)


def outputs(seed, count=20):
    rng = np.random.default_rng(seed)
    for step in range(count):
        fine = 300 + (1 + step) * rng.normal(size=GRID)
        yield {
            "sensors": fine[[1, 3, 5], [2, 4, 6]],
            "fine": fine,
            "coarse": fine.reshape(4, 2, 6, 2).mean(axis=(1, 3)),
            "line": (fine[0], fine[-1]),
            "spectrum": np.abs(np.fft.rfft(fine[0]))[1:],
            "row": fine[:1, :5],
            "single": fine[0, :1],
        }


def write(path, seed=0):
    with billow.Writer(path, spacing=0.5) as writer:
        for step, fields in enumerate(outputs(seed)):
            writer.write(step, fields)


def channels(record, name):
    return {"use": "transforms.fields:Channels", "records": [record], "name": name}


class Dense(nn.Module):
    def __init__(self, shape):
        super().__init__()
        self.shape = shape
        self.linear = nn.LazyLinear(int(np.prod(shape)))

    def forward(self, *inputs):
        return self.linear(torch.cat([x.flatten(1) for x in inputs], 1)).reshape(-1, *self.shape)


def stacked(value):
    return np.array(value if isinstance(value, tuple) else [value])


def pair(given, wanted, *more):
    shape = stacked(next(outputs(0))[wanted]).shape
    chain = (channels(given, "input"), channels(wanted, "target"), *more)
    return kit.config({"use": Dense, "shape": shape}, *chain, producer=outputs)


def is_among(array, name, sent):
    return any(np.allclose(array, stacked(output[name]), rtol=1e-6) for output in sent)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("given", "wanted", "source"),
    [
        ("sensors", "fine", "generator"),
        ("fine", "spectrum", "file"),
        ("coarse", "fine", "file"),
        ("line", "coarse", "ensemble"),
        ("row", "single", "file"),
        pytest.param("sensors", "line", "ray", marks=pytest.mark.slow),
        pytest.param("line", "coarse", "ray ensemble", marks=pytest.mark.slow),
    ],
)
def test_any_array_predicts_any_other(given, wanted, source, request):
    write("set.bp5")
    settings = pair(given, wanted)
    sent = list(outputs(0))
    if source == "file":
        settings["source"] = {"contact": "set.bp5"}
    elif "ensemble" in source:
        settings["source"] = {"producer": {"use": outputs, "seed": 0}, "ensemble": {"members": 2}}
    if "ray" in source:
        request.getfixturevalue("ray_session")
    summary = kit.run(settings, inline="ray" not in source)
    assert summary["status"] == "ended"
    model = kit.load()
    assert all(is_among(array, given, sent) for array in model.examples["input"])
    assert all(is_among(array, wanted, sent) for array in model.examples["target"])

    write("unseen.bp5", seed=1)
    x, y = (np.array([stacked(output[n]) for output in outputs(1)]) for n in (given, wanted))
    assert main(["evaluate", "run", "--on", "unseen.bp5", "--out", "scores", "--plain"]) == 0
    assert main(["infer", "run", "--on", "unseen.bp5", "--out", "predictions.bp5"]) == 0
    with adios2.Stream("predictions.bp5", "r") as stream:
        inferred = [stream.read("prediction/target") for _ in stream.steps()]
    assert np.reshape(inferred, y.shape) == pytest.approx(model(x), rel=1e-4, abs=1e-4)
    assert kit.program()(torch.tensor(x)).numpy() == pytest.approx(model(x), rel=1e-4, abs=1e-4)
    if wanted != "single":  # which has no variance, and gets the loss
        grid = tuple(range(2, y.ndim))
        vrmse = np.sqrt(np.square(model(x) - y).mean(grid) / y.var(grid)).mean()
        scores = json.loads(Path("scores/vrmse.json").read_text())
        assert scores["one_step"]["model"] == pytest.approx(vrmse, rel=1e-3)


def test_an_openpmd_reader_gets_the_same_arrays():
    write("set.bp5")
    series = openpmd_api.Series("set.bp5", openpmd_api.Access.read_linear)
    meshes = next(iter(series.read_iterations())).meshes
    found = {
        n: meshes[n][openpmd_api.Record_Component.SCALAR].load_chunk() for n in ("row", "fine")
    }
    series.flush()
    assert all(np.array_equal(found[name], next(outputs(0))[name]) for name in found)
    assert meshes["row"].geometry == openpmd_api.Geometry.other
    series.close()


@pytest.mark.medium
@pytest.mark.parametrize("first", [True, False])
def test_only_the_grid_is_cropped_and_tiled(first):
    write("set.bp5")
    crop = {"use": "transforms.fields:Crop", "region": [[0, 2], [0, 3]]}
    settings = pair("fine", "coarse")
    settings["transforms"]["chain"].insert(0 if first else 2, crop)
    kit.run(settings | {"source": {"contact": "set.bp5", "tiles": {"x": 2}}})
    examples = kit.load().examples
    assert examples["input"].shape[1:] == (1, 2, 3)
    assert all(is_among(array, "coarse", outputs(0)) for array in examples["target"])


def test_a_larger_field_that_comes_later_does_not_take_over_the_grid():
    with billow.Writer("set.bp5", spacing=0.5) as writer:
        for step, output in enumerate(kit.wave(0)):
            writer.write(step, {"u": output["u"]} | ({"late": np.ones(99)} if step > 9 else {}))
    summary = kit.run(kit.config() | {"source": {"contact": "set.bp5"}})
    assert summary["samples"] == 24 - 1 - 2 * 4  # the first, and 4 held-out with their successors
    assert summary["warnings"] == []


def test_one_spacing_per_axis_chooses_the_grid():
    def simulate(seed):
        for output in kit.wave(seed):
            yield {"table": np.outer(output["u"][:9], [1, 2]), "spacing": (0.5,), **output}

    chain = (channels("u", "input"), channels("table", "target"))
    coarsen = {"use": "transforms.fields:Coarsen", "factor": 2}
    kit.run(kit.config({"use": Dense, "shape": (1, 9, 2)}, *chain, coarsen, producer=simulate))
    model = kit.load()
    assert model.examples["input"].shape[1:] == (1, 8)
    assert [channel.label for channel in model.contract.channels(["table"])] == ["table"]


def test_a_patch_of_an_array_on_no_grid_is_refused():
    with pytest.raises(billow.RunFailed, match="Patch cannot tell which part of"):
        kit.run(pair("row", "fine", {"use": "transforms.fields:Patch", "size": 2}))


@pytest.mark.medium
def test_sensors_between_the_outputs_of_the_field_form_time_windows():
    def simulate(seed):
        for step, output in enumerate(kit.wave(seed, cells=5)):
            yield output | ({} if step % 4 else {"field": np.full(GRID, step)})

    summary = kit.run(kit.config(producer=simulate))
    assert summary["samples"] == kit.run(kit.config(), out="plain")["samples"]
    examples = kit.load().examples
    assert examples["target"] == pytest.approx(kit.advance(examples["input"]))
