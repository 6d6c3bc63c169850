"""Calling a model, its module in physical units, TorchScript, and following a live run."""

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.unet import UNet
from tests.integration.pytorch import kit
from tests.support.command_line import started
from tests.support.runs import run_in
from workflow.commands.cli.app import main

PREFIX = os.environ.get("BILLOW_MPI_PREFIX", "")  # has g++ and gfortran
ONNXRUNTIME = os.environ.get("BILLOW_ONNXRUNTIME", "")
EXAMPLE = Path(billow.__file__).parents[1] / "examples/closure"
RNG = np.random.default_rng(0)


def two_fields(seed, fill=None):
    for output in kit.wave(seed):
        u = output["u"].copy()
        if fill:
            u[3] = fill
        yield {"u": (u, 1e-6 * output["u"])}


@pytest.mark.torchscript
def test_the_module_is_the_network_between_its_normalisations():
    kit.run(kit.config({"use": kit.conv, "channels": 2, "out": 2}, producer=two_fields))
    model = kit.load()
    x = model.examples["input"].astype(np.float64)
    mean, std = model.normaliser.scale("target", x, model.moments)
    weight, bias = (p.detach().numpy() for p in model.network.parameters())
    shifted = np.stack([np.roll((x - mean) / std, 1 - k, -1) for k in range(3)], -1)
    expected = (np.einsum("ock,ncxk->nox", weight, shifted) + bias[:, None]) * std + mean
    assert model(x) == pytest.approx(expected, rel=1e-5)
    assert model({"input": x})["target"] == pytest.approx(expected, rel=1e-5)

    for module in (model, model.module(), kit.torchscript()):
        given = torch.tensor(x, requires_grad=True)
        output = module(given)
        assert output.detach().numpy() == pytest.approx(expected, rel=1e-5)
        output[0, 0, 5].backward()
        slopes = weight[0] * std[0] / std  # in kelvin per unit of each field
        assert given.grad[0, :, 4:7].numpy() == pytest.approx(slopes, rel=1e-4)
        for wrong in (given[0], given[:, :1]):  # either would be broadcast
            with pytest.raises((billow.DataError, torch.jit.Error), match="'input'"):
                module(wrong)
    assert [*model.module().parameters()] == [*model.network.parameters()]
    with pytest.raises(billow.DataError, match=r"takes the arrays \['input'\], got 2"):
        model(x, x)
    with pytest.raises(billow.CheckpointError, match=r"torch\.jit\.load"):
        kit.load("model.pt")
    header = json.loads(zipfile.ZipFile("model.pt").read("archive/extra/billow.json"))
    assert header["format"] == "billow torchscript 1"
    assert header["about"]["torchscript"]["inputs"] == {"input": [2, None]}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("stage", "channels", "options"),
    [({}, 2, {"predict_change": True}), ({"history": 5}, 6, {"memory": 2})],
)
@pytest.mark.torchscript
def test_wrappers_and_invalid_cells_are_inside_the_file(stage, channels, options):
    network = {"use": kit.conv, "channels": channels, "out": 2}
    producer = {"use": two_fields, "fill": 1e20}
    mask = {"use": "transforms.fields:Mask", "fill_value": 1e20}
    kit.run(kit.config(network, mask, kit.NEXT | stage, producer=producer, **options))
    model = kit.load()
    x = np.tile(model.examples["input"], 3)
    expected = model(x)
    assert np.isnan(expected).sum() == 3 * len(x)
    for module in (model, kit.torchscript()):
        for given in (x, np.nan_to_num(x, nan=1e20)):
            found = module(torch.tensor(given)).detach().numpy()
            assert found == pytest.approx(expected, rel=1e-5, nan_ok=True)


def plane(seed):
    yield from kit.wave(seed, cells=(8, 12), outputs=12)


@pytest.mark.slow
@pytest.mark.torchscript
def test_a_convolutional_export_takes_other_grids():
    kit.run(kit.config({"use": UNet, "channels": 1}, producer=plane))
    assert main(["export", "run", "--out", "model.onnx", "--allow-failing"]) == 0
    model, script, graph = kit.load(), kit.torchscript(), kit.load("model.onnx")
    for grid in ((8, 12), (21, 9), (64, 48)):
        x = 300 + 10 * RNG.normal(size=(3, 1, *grid))
        assert script(torch.tensor(x)).numpy() == pytest.approx(model(x), abs=1e-3)
        assert graph(x) == pytest.approx(model(x), abs=1e-3)


class Branching(nn.Conv1d):
    def __init__(self, on):
        super().__init__(1, 1, 1)
        self.on = on

    def forward(self, u):
        branches = u.max() > 100 if self.on == "value" else u.shape[-1] > 40
        return super().forward(-u if branches else u).reshape(len(u), 1, -1)


@pytest.mark.medium
@pytest.mark.torchscript
def test_a_trace_is_never_used_off_its_path(capsys):
    kit.run(kit.config({"use": Branching, "on": "value"}), out="value")
    assert main(["export", "value", "--out", "m.torchscript", "--allow-failing"]) == 2
    assert "reads the values of a tensor" in " ".join(capsys.readouterr().err.split())

    kit.run(kit.config({"use": Branching, "on": "size"}))
    script = kit.torchscript()
    assert "takes only the grid of the training" in capsys.readouterr().out
    assert script(torch.ones(7, 1, 16)).shape == (7, 1, 16)
    with pytest.raises(torch.jit.Error, match=r"must have the shape \(batch, 1, 16\)"):
        script(torch.ones(1, 1, 64))


def test_a_solver_takes_up_each_checkpoint(tmp_path):
    settings = billow.load_config(kit.config(), "learners.checkpoint_every=4")
    models, refusals = [], []

    def between_steps(run):
        if models:
            models.append(models[-1].latest())
        elif [*run.folder.glob("checkpoints/step-*")]:
            models.append(kit.load())
        elif not refusals:  # later, the writing thread could finish a checkpoint at this moment
            with pytest.raises(billow.CheckpointError, match="no usable checkpoint") as refusal:
                kit.load()
            refusals.append(refusal)

    text = json.dumps(settings.model_dump(mode="json", exclude_unset=True))
    summary = run_in(tmp_path, text=text, inline=True, on_turn=between_steps).summary
    last = models[0].latest()
    assert last.latest() is last
    assert last.about["weights_digest"] == summary["weights_digest"]
    steps = sorted({model.about["step"] for model in models})
    assert len(steps) >= 2
    assert refusals
    assert len({id(model) for model in models}) == len(steps)
    with pytest.raises(billow.CheckpointError, match="outside the trusted packages"):
        billow.load_model("run")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not (PREFIX and ONNXRUNTIME), reason="see CONTRIBUTING.md")
@pytest.mark.parametrize(
    "programs",
    [
        {"coarse": "m.onnx", "coarse_aoti": "m.pt2"},
        pytest.param(
            {"coarse": "m.onnx", "coarse_libtorch": "m.torchscript"}, marks=pytest.mark.torchscript
        ),
    ],
    ids=["aoti", "libtorch"],
)
def test_the_closure_cuts_the_error_tenfold_also_in_fortran(tmp_path, programs):
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    (tmp_path / "log").mkdir()
    script = [sys.executable, "burgers.py"]
    with (
        started(tmp_path / "log", "stream", 32, command=script) as solvers,
        started(tmp_path, "run", "closure.yaml", "--out", "run") as training,
    ):
        assert training.wait(timeout=700) == 0, training.output()
        assert solvers.wait(timeout=60) == 0, solvers.output()
    assert len(set(re.findall(r"weights of step (\d+)", solvers.output()))) > 2
    compilers = os.environ | {"PATH": f"{PREFIX}/bin:{os.environ['PATH']}"}
    make = ["make", f"PYTHON={sys.executable}", f"ONNXRUNTIME={ONNXRUNTIME}"]
    for program, file in programs.items():
        with started(tmp_path, "export", "run", "--out", file, "--allow-failing") as export:
            assert export.wait(timeout=120) == 0, export.output()
        subprocess.run([*make, program], env=compilers, check=True)
        loaded = file.replace(".pt2", ".compiled.pt2")
        subprocess.run([*make, loaded], check=True)
        printed = subprocess.check_output([*script, "test", "m.onnx", f"./{program}", loaded])
        plain, corrected, difference = (float(line.split()[-1]) for line in printed.splitlines())
        print(printed)
        assert corrected < plain / 10
        assert difference < 1e-5
