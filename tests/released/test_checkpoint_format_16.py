"""Format 16 has a bookmark in the stream of a `Writer`.

Its run was stopped after 20 outputs. The solver then wrote 30 more, and closed its stream.
"""

import tarfile
from pathlib import Path

import pytest

import billow
from workflow.state.checkpoint import list_checkpoints, read_metadata


@pytest.mark.medium
def test_the_run_counts_what_it_has_missed_and_ends(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("checkpoint-format-16") / "stored.tar.xz") as file:
        file.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    assert read_metadata(list_checkpoints(Path("run"))[0])["format"] == 16
    settings = "source.contact=u.sst", "source.stream.open_timeout_s=1"
    summary = billow.resume("run", *settings, inline=True).summary
    assert summary["status"] == "ended"
    assert [summary["ledger"][key] for key in ("produced", "received", "lost")] == [50, 20, 30]
