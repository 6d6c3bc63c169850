"""A checkpoint of format 6: averaged and best weights, and masked float64 samples of two steps.

The archive has the source, and a run that stopped at step 6. Its best checkpoint is that of step 4.
"""

import tarfile
from pathlib import Path

import numpy as np
import pytest

import billow
from learners.deploy.safetensors_file import export
from workflow.state.checkpoint import read_metadata


@pytest.mark.medium
def test_it_exports_the_best_average_and_resumes(tmp_path):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-6") / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    run = tmp_path / "run"
    assert read_metadata(run / "checkpoints" / "step-000006")["format"] == 6
    assert export(run, tmp_path / "model.safetensors")["step"] == 4
    model = billow.load_model(tmp_path / "model.safetensors")
    assert model.contract.fill_values == (-9999,)
    truth = model.examples["target"]
    found = model.predict({"input": model.examples["input"]})["target"]
    assert np.array_equal(np.isnan(found), np.isnan(truth))
    np.testing.assert_allclose(found, truth, rtol=0, atol=0.02)
    changes = f"source.contact={tmp_path / 'sea.bp5'}", "limits.max_steps=null"
    summary = billow.resume(run, *changes, inline=True).summary
    assert (summary["status"], summary["samples"]) == ("ended", 13)
