"""Format 14 has the present keys of replay, and explicit settings in place of `rules`.

Its run began in format 8, and was stopped at step 9.
"""

import tarfile
from pathlib import Path

import pytest

import billow
from workflow.commands.evaluation.checkpoint_samples import held_out_samples
from workflow.state.checkpoint import list_checkpoints, read_metadata


def test_the_run_keeps_its_split_and_the_scale_of_its_loss(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-14") / "stored.tar.xz") as file:
        file.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    facts = read_metadata(list_checkpoints(Path("run"))[0])
    assert (facts["format"], facts["kept"]["validation.own_scale"]) == (14, False)
    summary = billow.resume("run", "limits.max_steps=null", inline=True).summary
    samples = held_out_samples(list_checkpoints(Path("run"))[0])
    assert {sample.member.index for sample in samples} == {1, 4, 7, 10}
    assert summary["loss_last"] == pytest.approx(1.359867, rel=1e-4)  # uninterrupted
