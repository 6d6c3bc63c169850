"""A checkpoint of format 10, with its schedule's position, a frozen parameter and files by node."""

import tarfile
from pathlib import Path

import pytest
from torch.optim.lr_scheduler import ExponentialLR

import billow
from workflow.state.checkpoint import list_checkpoints, read_checkpoint
from workflow.state.journal import read_journal


def test_the_run_goes_on_without_repeating_its_schedule(tmp_path, monkeypatch):
    with tarfile.open(
        Path(__file__).with_name("checkpoint-format-10") / "stored.tar.xz"
    ) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    before, _, facts = read_checkpoint(list_checkpoints(Path("run"))[0])
    assert (facts["format"], before["optimizer/toggled"].tolist()) == (10, [0, 1])
    assert "replay-1.safetensors" in facts["files"]

    get_lr, epochs = ExponentialLR.get_lr, []
    monkeypatch.setattr(ExponentialLR, "get_lr", lambda s: epochs.append(s.last_epoch) or get_lr(s))
    resumed = billow.resume("run", "limits.max_steps=9", inline=True)
    assert [epoch for epoch in epochs if epoch] == [6, 7, 8]
    rates = [
        event["value"] for event in read_journal(resumed.folder) if event["event"] == "learner/lr"
    ]
    assert rates == pytest.approx([0.05 * 0.9**step for step in range(9)])
    after = read_checkpoint(list_checkpoints(Path("run"))[0])[0]
    assert after["weights/bias"] == before["weights/bias"]
    assert (after["weights/weight"] != before["weights/weight"]).all()
