"""A checkpoint of format 9 and its export, with a contract and a self-check of version 1."""

import tarfile
from pathlib import Path

import pytest

import billow
from learners.unet import UNet
from workflow.commands.cli.app import main
from workflow.state.checkpoint import list_checkpoints, read_metadata


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-9") / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


@pytest.mark.medium
def test_the_run_ends_close_to_an_uninterrupted_one(tmp_path):
    assert read_metadata(list_checkpoints(Path("run"))[0])["format"] == 9
    settings = f"source.contact={tmp_path}/climate.nc", "limits.max_steps=null"
    summary = billow.resume("run", *settings, inline=True).summary
    whole = billow.run("run/config.yaml", *settings, out="whole", inline=True).summary
    assert (summary["warnings"], summary["ledger"]) == (whole["warnings"], whole["ledger"])
    assert summary["loss_last"] == pytest.approx(whole["loss_last"], rel=0.02)
    assert summary["validation"] == whole["validation"]
    assert summary["forgetting"]["steps"] == whole["forgetting"]["steps"]


def test_the_checkpoint_recognises_its_training_samples(caplog):
    assert main(["evaluate", "run", "--on", "climate.nc", "--out", "scores"]) == 0
    assert "test samples are identical to training data" in caplog.text


def test_the_export_knows_its_data_and_checks_itself(monkeypatch, caplog):
    model = billow.load_model("model.safetensors")
    assert [tuple(c) for c in model.contract.arrays["target"].channels] == [
        ("u/0", "K"),
        ("u/1", "K"),
    ]
    assert model.contract.dimensions["u"][0].values == ("low", "high")
    assert model.contract.step == (1, 3600)
    assert not caplog.text
    forward = UNet.forward
    monkeypatch.setattr(UNet, "forward", lambda *given: 2 * forward(*given))
    with pytest.raises(billow.CheckpointError, match="than in its training, by 50 %"):
        billow.load_model("model.safetensors")
