"""docs/your-simulation.md as a new user takes it: its config, on a stream that somebody writes."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from workflow.commands.cli.app import main

ROOT = Path(__file__).parents[3]
RECORDING = ROOT / "configs" / "data" / "picongpu_khi2d_growth.bp5"


@pytest.fixture
def mine(tmp_path, monkeypatch):
    """The config of the page, with a stream of the test's own."""
    (text,) = re.findall(
        r"```yaml\n(# mine.*?)```", (ROOT / "docs/your-simulation.md").read_text(), re.S
    )
    contact = tmp_path / "simData.sst"
    (tmp_path / "mine.yaml").write_text(text.replace("simData.sst", str(contact)))
    monkeypatch.chdir(tmp_path)
    return contact


@pytest.mark.medium
def test_a_first_try_on_a_live_stream_in_one_thread(mine, capsys):
    """Its two transforms would wait for each other: one reads."""
    assert main(["check", "mine.yaml"]) == 0
    assert "a run waits 60 s for it" in capsys.readouterr().out.replace("\n", " ")
    command = [sys.executable, "-m", "workflow.commands.cli", "replay", str(RECORDING), "--plain"]
    command += ["--stream", str(mine), "--every", "0.5"]  # so that it outlasts the run
    with subprocess.Popen(command, cwd=ROOT) as writer:
        try:
            run = ["run", "mine.yaml", "limits.max_steps=20", "--inline", "--plain", "--out", "r"]
            assert main(run) == 0
        finally:
            writer.kill()
    summary = json.loads(Path("r/summary.json").read_text())
    assert summary["training_steps"] == 20
    assert summary["ledger_closed"]
    said = capsys.readouterr().out.replace("\n", "")
    assert "limits.max_steps=40" in said  # with which it would go on
    assert main(["run", "--resume", "r", "--inline", "--plain"]) == 2
    assert "limits.max_steps is 20" in capsys.readouterr().err
    assert json.loads(Path("r/summary.json").read_text()) == summary


def test_a_recording_with_too_few_iterations_is_refused_before_the_start(mine, capsys):
    few = [f"source.contact={RECORDING}", "learners.count=64"]
    assert main(["check", "mine.yaml", *few]) == 2
    assert "would take no training step" in capsys.readouterr().err


@pytest.mark.medium
def test_files_take_the_same_config(mine):
    contact = f"source.contact={RECORDING}"
    assert main(["run", "mine.yaml", contact, "--inline", "--plain", "--out", "r"]) == 0
    assert json.loads(Path("r/summary.json").read_text())["status"] == "ended"
