"""Format 15 has the outputs that wait to be the last ones, the drifts of integrals, and a verdict.

Its run was stopped at step 6. It has a scaling, bounds and a sum. Its export has a contract of
version 5, and both have a rollout verdict of version 4.
"""

import json
import tarfile
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.integration.local_physics.kit import layer
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.checkpoint import list_checkpoints, read_metadata


@pytest.fixture(autouse=True)
def _stored(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-15") / "stored.tar.xz") as file:
        file.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


@pytest.mark.medium
def test_the_run_goes_on_like_one_that_was_never_stopped():
    assert read_metadata(list_checkpoints(Path("run"))[0])["format"] == 15
    summary = billow.resume("run", "limits.max_steps=null", inline=True).summary
    assert summary["training_steps"] == 13
    assert summary["loss_last"] == pytest.approx(0.346868, rel=1e-4)
    assert summary["new_outputs"]["samples"] == 3


@pytest.mark.parametrize("source", ["run", "model.safetensors"])
def test_its_model_keeps_its_verdict_and_the_units_of_its_solver(source):
    model = billow.load_model(source)
    assert model.verdict.fails
    assert model.verdict.rollout.channels["Y/y"] == pytest.approx(0.208205, rel=1e-5)
    later = model(next(layer(4)))
    np.testing.assert_allclose(later["dye"][:2], [2486.3235, 2695.8744], rtol=1e-5)
    np.testing.assert_allclose(np.sum(later["Y"], axis=0), 1, atol=1e-8)


def test_its_rollout_verdict_opens_whole():
    stored = json.loads(Path("run/summary.json").read_text())["rollout"]
    assert (stored["version"], stored["unseen_steps"]) == (4, 2)
    assert RolloutVerdict.from_stored(stored).to_stored() == stored
