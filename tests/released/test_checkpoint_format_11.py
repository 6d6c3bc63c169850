"""Runs of formats 10 to 12 with several boxes end as they would have unbroken.

Format 11 has the statistics of its coming batches, and the rules of version 3. Format 12 has the
descriptors of its samples, and holds out fewer outputs.
"""

import json
import runpy
import tarfile
from pathlib import Path

import pytest

import billow
from workflow.cli.app import main
from workflow.state.checkpoint import list_checkpoints, read_metadata


@pytest.mark.medium
@pytest.mark.parametrize(
    ("version", "name", "rules"), [(10, "boxes", 2), (11, "stored", 3), (12, "regimes", 4)]
)
def test_a_run_goes_on_under_its_own_rules(tmp_path, monkeypatch, version, name, rules):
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
    assert read_metadata(list_checkpoints(Path("run"))[0])["kept"]["rules"] == rules
    expected = json.loads(Path("expected.json").read_text())
    summary = billow.load_run("run").summary
    assert summary["training_steps"] == expected["steps"]
    assert expected["ledger"].items() <= summary["ledger"].items()
    weights = billow.load_model("run").network.weight.flatten().tolist()
    assert weights == pytest.approx(expected["weights"], abs=1e-4)
