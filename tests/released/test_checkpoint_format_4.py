"""A checkpoint with a checksum and with state in the optimizer's parameter groups resumes."""

import tarfile
from pathlib import Path

import pytest

import billow

UNINTERRUPTED = 0.08934  # held-out loss; the last bits depend on the CPU


@pytest.mark.medium
def test_the_run_ends_like_an_uninterrupted_one(tmp_path):
    with tarfile.open(Path(__file__).parent / "checkpoint-format-4/adaptive.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    overrides = (f"source.contact={tmp_path}/wave.bp5", "limits.max_steps=null")
    run = billow.resume(tmp_path / "run", *overrides, inline=True)
    assert run.summary["loss_last"] == pytest.approx(UNINTERRUPTED, rel=1e-3)
