"""A checkpoint of format 8: the frames of two replay shards in packed files."""

import tarfile
from pathlib import Path

import pytest

import billow
from workflow.commands.evaluation.checkpoint_samples import held_out_samples
from workflow.state.checkpoint import list_checkpoints, read_metadata, verify_checkpoint


@pytest.mark.medium
def test_the_run_ends_like_an_uninterrupted_one(tmp_path):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-8") / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    run, settings = (
        tmp_path / "run",
        (f"source.contact={tmp_path}/wave.bp5", "limits.max_steps=null"),
    )
    verify_checkpoint(newest := list_checkpoints(run)[0])
    assert read_metadata(newest)["format"] == 8
    summary = billow.resume(run, *settings, inline=True).summary
    whole = billow.run(run / "config.yaml", *settings, out=tmp_path / "whole", inline=True).summary
    assert (summary["damaged_frames"], summary["ledger"]) == (0, whole["ledger"])
    assert summary["loss_last"] == pytest.approx(whole["loss_last"], rel=1e-4)


def test_a_fine_tuning_on_trajectories_keeps_its_split_and_its_moving_statistics(
    tmp_path, monkeypatch
):
    stored = Path(__file__).with_name("checkpoint-format-8") / "trajectories.tar.xz"
    with tarfile.open(stored) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    billow.resume("run", f"source.contact={tmp_path}/sweep.h5", "limits.max_steps=9", inline=True)
    summary = billow.resume("run", "limits.max_steps=null", inline=True).summary
    samples = held_out_samples(list_checkpoints(Path("run"))[0])
    assert {sample.member.index for sample in samples} == {1, 4, 7, 10}
    assert summary["loss_last"] == pytest.approx(1.372233, rel=0.02)  # uninterrupted, in format 8
