"""A run on meshes of several sizes, with a contract of version 2 and time windows of version 3."""

import tarfile
from pathlib import Path

import pytest

import billow


@pytest.mark.medium
def test_it_keeps_its_ranges_and_resumes_like_a_whole_run(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("contract-2") / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    model = billow.load_model("model.safetensors")
    assert model.parameter_ranges == {"nodes": (7, 9)}  # the first member is held out
    assert model.contract.edge_length == 1  # of a hexagon in the unit circle
    resumed = billow.resume("run", "limits.max_steps=null", inline=True)
    whole = billow.run("rings.yaml", out="whole", inline=True)
    assert resumed.summary["samples"] == whole.summary["samples"] == 21
    errors = [billow.evaluate(run)["steps"][1]["model"] for run in (resumed, whole)]
    assert errors[0] == pytest.approx(errors[1], rel=1e-4)
