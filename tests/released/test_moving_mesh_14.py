"""A run of format 14 got its target's positions, and a number that changes, without a declaration.

It was stopped at step 6. The expected values are those of release 0.6.0.
"""

import tarfile
from pathlib import Path

import pytest

import billow


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("moving-mesh-14") / "stored.tar.xz") as file:
        file.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


@pytest.mark.medium
@pytest.mark.parametrize("model", ["run", "model.safetensors"])
def test_the_model_keeps_its_inputs(model):
    results = billow.evaluate(model, "mesh_*.vtu")
    assert results["one_step"]["model"] == pytest.approx(1.601540, rel=1e-4)
    assert results["rollout"]["model"] == pytest.approx(1.144795, rel=1e-4)


@pytest.mark.medium
def test_the_run_resumes_with_them():
    billow.resume("run", "limits.max_steps=10", inline=True)
    summary = billow.resume("run", "limits.max_steps=null", inline=True).summary
    assert summary["loss_last"] == pytest.approx(2.074279, rel=1e-4)


def test_its_verdict_comes_from_the_summary():
    verdict = billow.load_model("run").verdict
    assert verdict.scores[0]["value"] == billow.load_run("run").summary["baselines"]["value"]
    assert verdict.scores[0]["doubt"] == "between"
    assert "were not judged" in str(billow.load_model("model.safetensors").verdict)
