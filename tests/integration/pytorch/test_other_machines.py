"""A model on another device, with Fortran's strides, and on Arm, which lacks ADIOS2's wheel."""

import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn

import billow
from tests.integration.pytorch import kit


class Flat(nn.Linear):
    """Makes a tensor in a submodule's `forward`, keeps one in an attribute, and takes a view."""

    def __init__(self):
        super().__init__(24, 24)
        self.constant = torch.arange(24.0) / 24

    def forward(self, x):
        flat = 2 * x.view(-1, 24) - 0.5 + torch.linspace(0, 1, 24, device=x.device)
        return super().forward(flat * self.constant).view(x.shape)


def simulate(seed):
    for u, v in np.random.default_rng(seed).normal(size=(12, 2, 3, 4)):
        yield {"wind": u, "heat": v, "units": {"heat": "K"}}


@pytest.mark.medium
@pytest.mark.torchscript
def test_an_export_names_its_layout_and_takes_any_device_and_strides(capsys):
    stage = kit.NEXT | {"records": ["wind", "heat"]}
    kit.run(kit.config(nn.Sequential(Flat()), stage, producer=simulate))
    script, model = kit.torchscript(file="b.pt"), kit.load()
    said = capsys.readouterr().out
    assert "Channels of input: wind, heat [K]" in said
    assert "(y: 3, x: 4)" in said
    x = np.random.default_rng(0).random((2, 2, 3, 4), np.float32)
    fortran = np.asfortranarray(x)
    with torch.no_grad():
        for found in (model(fortran), *(f(torch.from_numpy(fortran)) for f in (model, script))):
            np.testing.assert_allclose(found, model(x), atol=1e-5)
        with torch.jit.optimized_execution(False):
            assert torch.jit.load("b.pt", "meta")(torch.tensor(x).to("meta")).is_meta
    with pytest.raises(billow.ConfigError, match="device 'gpu'"):
        billow.load_model("run", trust=("tests", "__main__"), device="gpu")


@pytest.mark.medium
def test_the_first_use_of_a_missing_adios2_says_how_to_get_it():
    code = "import sys; sys.modules['adios2'] = None; import billow; "
    code += "billow.Writer('u.bp5').write(0, {'u': [1.0, 2.0]})"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stderr
    assert "ConfigError: Streams and BP files need ADIOS2" in said.splitlines()[-1]
