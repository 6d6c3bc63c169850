"""An export for torch.export.load and AOTInductor."""

import json
import warnings
import zipfile
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import billow
from tests.integration.pytorch import kit
from workflow.commands.cli.app import main

pytestmark = pytest.mark.medium


def plane(seed):
    u = 300 + np.random.default_rng(seed).normal(size=(12, 20))
    u[:2, :3] = np.nan
    for _ in range(24):
        yield {"u": u}
        u = np.where(np.isnan(u), u, kit.advance(np.nan_to_num(u, nan=300)))


def export(*options):
    return main(["export", "run", "--out", "m.pt2", "--allow-failing", *options])


def exported_plane():
    network = {"use": "learners.gated_net:GatedNet", "channels": 1, "width": 4, "periodic": True}
    kit.run(kit.config(network, producer=plane, predict_change=True))
    assert export() == 0
    header = {"billow.json": ""}
    with warnings.catch_warnings(action="ignore"):
        return torch.export.load("m.pt2", extra_files=header), json.loads(header["billow.json"])


def assert_computes_the_model(function):
    model = kit.load()
    state = next(plane(7))["u"].astype(np.float32)[None, None]
    for x in (state, np.tile(state, (3, 1, 2, 3))):
        np.testing.assert_allclose(function(torch.tensor(x)).detach(), model(x), atol=1e-4)
    with pytest.raises(RuntimeError, match="axes are swapped"):
        function(torch.tensor(state).mT.contiguous())


def test_a_program_computes_the_model_on_any_grid_and_has_its_verdict():
    program, header = exported_plane()
    assert_computes_the_model(program.module())
    assert header["format"] == "billow pt2 1"
    assert header["about"]["pt2"]["inputs"] == {"input": [1, None, None]}
    assert header["about"]["verdict"]
    with zipfile.ZipFile("m.pt2") as file:
        contents = b"".join(map(file.read, file.namelist()))
    assert bytes(Path(billow.__file__).parents[1]) not in contents


@pytest.mark.slow
def test_so_does_its_compilation():
    program, _ = exported_plane()
    with warnings.catch_warnings(action="ignore"):
        package = torch._inductor.aoti_compile_and_package(program, package_path="compiled.pt2")
        compiled = torch._inductor.aoti_load_package(package)
    assert_computes_the_model(compiled)


class Branching(nn.Conv1d):
    def forward(self, x):
        return super().forward(x if x.mean() > 0 else -x)


def test_a_branch_on_values_and_compression_are_refused(capsys):
    network = {"use": Branching, "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    kit.run(kit.config(network))
    assert export() == 2
    assert "depend on the values of a tensor" in capsys.readouterr().err
    assert export("--quantize", "int8") == 2
    assert "cannot be compressed" in capsys.readouterr().err
    assert not Path("m.pt2").exists()
