"""A run with a contract of version 3, whose checkpoint has the learners' momenta in version 1."""

import tarfile
from pathlib import Path

import numpy as np
import pytest
import torch

import billow


@pytest.mark.medium
def test_it_keeps_its_region_and_resumes_with_its_momenta(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("contract-3") / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    contract = billow.load_model("model.safetensors").contract
    assert contract.logarithmic == ("radius",)
    _, largest = contract.ranges["radius"]
    np.testing.assert_allclose(contract.region, [(-largest, largest)] * 2, rtol=1e-6)
    resumed = billow.resume("run", "limits.max_steps=9", inline=True)
    whole = billow.run("circles.yaml", "limits.max_steps=9", out="whole", inline=True)
    weights = [billow.load_model(run).network.state_dict() for run in (resumed, whole)]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-6)
