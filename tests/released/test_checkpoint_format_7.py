"""An incomplete checkpoint of format 7, beside the complete one of step 4 and their source."""

import tarfile
from pathlib import Path

import pytest

import billow
from learners.deploy.safetensors_file import export
from workflow.state.checkpoint import list_checkpoints, read_metadata


def test_it_exports_and_resumes_with_the_newest_weights(tmp_path):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-7") / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    run = tmp_path / "run"
    facts = read_metadata(list_checkpoints(run)[0])
    assert (facts["format"], "resume.json" in facts["files"]) == (7, False)
    about = export(run, tmp_path / "model.safetensors")
    assert about["step"] == facts["step"] > 4
    assert about["contract"]["step"][0] == 1
    source = f"source.contact={tmp_path / 'wave.bp5'}"
    summary = billow.resume(run, source, inline=True).summary
    whole = billow.run(run / "config.yaml", out=tmp_path / "whole", inline=True).summary
    assert (summary["status"], summary["ledger"]) == ("ended", whole["ledger"])
    # The first steps drew their batches by the rules of that release.
    assert summary["baselines"]["value"] == pytest.approx(whole["baselines"]["value"], rel=0.1)
