"""Runs of formats 10 to 12 with several boxes resume, and end close to their unbroken result.

Format 10 drew its batches by other rules. Format 11 has the statistics of its coming batches.
 Format 12 has the
descriptors of its samples, and holds out fewer outputs.
"""

import json
import runpy
import tarfile
from pathlib import Path

import pytest

import billow
from workflow.commands.cli.app import main
from workflow.state.checkpoint import list_checkpoints, read_metadata


@pytest.mark.medium
@pytest.mark.parametrize(
    ("version", "name", "tolerance"),
    [(10, "boxes", 0.02), (11, "stored", 1e-4), (12, "regimes", 1e-4)],
)
def test_a_run_goes_on(tmp_path, monkeypatch, version, name, tolerance):
    fixture = Path(__file__).with_name(f"checkpoint-format-{version}") / f"{name}.tar.xz"
    with tarfile.open(fixture) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    with billow.Writer("data.bp5") as writer:
        for step, output in enumerate(runpy.run_path("waves.py")["simulate"]()):
            writer.write(step, output)
    assert read_metadata(list_checkpoints(Path("run"))[0])["format"] == version

    # The second resume has the user's config, which leaves replay.recent at its default.
    billow.resume("run", "limits.max_steps=9", inline=True)
    assert main(["run", "config.yaml", "--out", "run", "--continue", "--inline"]) == 0
    expected = json.loads(Path("expected.json").read_text())
    summary = billow.load_run("run").summary
    assert summary["training_steps"] == expected["steps"]
    if version == 10:
        expected["ledger"] = {"drawn": expected["ledger"]["drawn"], "open": []}
    assert expected["ledger"].items() <= summary["ledger"].items()
    weights = billow.load_model("run").network.weight.flatten().tolist()
    assert weights == pytest.approx(expected["weights"], abs=tolerance)
