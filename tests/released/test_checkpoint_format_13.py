"""Format 13 has patches with rims, whole outputs, new outputs' scores, and unsaved frames."""

import json
import runpy
import shutil
import tarfile
from pathlib import Path

import pytest

import billow
from workflow.commands.evaluation.checkpoint_samples import whole_outputs
from workflow.state.checkpoint import list_checkpoints, read_metadata
from workflow.training.validation.work_budget import Share

pytestmark = pytest.mark.medium


@pytest.fixture
def stopped(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-13") / "patches.tar.xz") as file:
        file.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("workflow.training.validation.work_budget.FINAL", Share(0, 2**17))
    with billow.Writer("data.bp5") as writer:
        for step, output in enumerate(runpy.run_path("drift.py")["simulate"]()):
            writer.write(step, output)
    newest = list_checkpoints(Path("run"))[0]
    assert read_metadata(newest)["format"] == 13
    return newest


def resume():
    return billow.resume("run", "limits.max_steps=null", "source.contact=data.bp5", inline=True)


def test_a_stopped_run_ends_as_it_would_have_unbroken(stopped, monkeypatch):
    """That release placed its patches without regard to the values."""
    monkeypatch.setattr("transforms.augmentation.ACTIVE_SHARE", 0.0)
    assert len(whole_outputs(stopped)) == 8
    expected = json.loads(Path("expected.json").read_text())
    summary = resume().summary
    assert summary["training_steps"] == expected["steps"]
    assert summary["rollout"]["compared_steps"] >= 30
    weights = billow.load_model("run").network.weight.flatten().tolist()
    assert weights == pytest.approx(expected["weights"], abs=1e-4)


def test_a_periodic_checkpoint_resumes_without_its_unsaved_frames(stopped):
    shutil.rmtree(stopped)
    summary = resume().summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["ledger"]["unsaved"] > 0
    assert summary["damaged_frames"] == 0
