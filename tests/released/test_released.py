"""Programs that follow the newest manual keep working, and the data of every release opens.

Each subfolder holds fixtures made by the version it is named after. They are never edited.
"""

import inspect
import json
import re
import subprocess
import sys
import tarfile
from enum import EnumType
from pathlib import Path
from pkgutil import resolve_name

import pytest

import billow
from workflow.commands.cli.app import main

HERE = Path(__file__).parent
PROMISED = HERE / "4384e939"  # the release whose manual still holds
API = json.loads((PROMISED / "api.json").read_text())
# That run resumes with other batches, so the last of its three models is only close.
WITH_OTHER_DRAWS = """
import runpy, sys
import numpy as np

exactly = np.testing.assert_allclose

def assert_allclose(found, expected, **tolerance):
    exactly(found[:2], expected[:2], **tolerance)
    exactly(found[2], expected[2], atol=0.03)

np.testing.assert_allclose = assert_allclose
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def command(*arguments):
    return main([*map(str, arguments)])


@pytest.fixture(params=["3158c13", "checkpoint-format-2"])
def stored(request, tmp_path):
    """A folder with a stored run and its export. Later releases bring their own `program.py`."""
    with tarfile.open(HERE / request.param / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.mark.medium
def test_every_name_imports_and_takes_its_arguments():
    missing = []
    for path, arguments in API["names"].items():
        found = resolve_name(path)
        if isinstance(found, EnumType):
            continue  # its signature is Python's, and varies with the version
        lost = arguments and set(arguments) - set(inspect.signature(found).parameters)
        missing += [(path, one) for one in lost]
    assert missing == []


@pytest.mark.medium
@pytest.mark.parametrize("name", API["flags"])
def test_every_flag_exists(name, capsys):
    with pytest.raises(SystemExit, match="0"):
        command(name, "--help")
    flags = re.findall(r"(?m)^  (?:-\w, )?(--[\w-]+)", capsys.readouterr().out)
    assert set(API["flags"][name]) <= set(flags)


@pytest.mark.medium
@pytest.mark.parametrize("config", sorted(PROMISED.glob("configs/*")), ids=lambda path: path.stem)
def test_every_config_is_valid(config, monkeypatch):
    monkeypatch.chdir(HERE.parents[1])
    assert command("check", config) == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    "stored", [file.parent.name for file in sorted(HERE.glob("*/program.py"))], indirect=True
)
@pytest.mark.no_forks
def test_a_released_program_gets_the_same_results_from_its_data(stored, request):
    program = HERE / request.node.callspec.params["stored"] / "program.py"
    wrapper = ["-c", WITH_OTHER_DRAWS] if program.parent.name == "81997abd" else []
    subprocess.run([sys.executable, *wrapper, program, "open"], cwd=stored, check=True)


def test_the_journal_and_the_export_open(stored):
    assert len(billow.load_run(stored / "run").learner.loss.value) == 30
    assert command("report", stored / "run", "--out", stored / "report.html") == 0
    assert command("export", stored / "run", "--out", stored / "again.safetensors") == 0
    old, new = (
        billow.load_model(stored / f"{name}.safetensors").network for name in ("model", "again")
    )
    assert sum(weights.numel() for weights in old.parameters()) == 2324
    assert all(a.equal(b) for a, b in zip(old.parameters(), new.parameters(), strict=True))


def assert_complete(run):
    summary = run.summary
    assert (summary["training_steps"], summary["samples"], summary["ledger_closed"]) == (
        34,
        18,
        True,
    )
    assert summary["loss_last"] == pytest.approx(
        0.6273, abs=0.02
    )  # the last bits depend on the CPU


@pytest.mark.medium
def test_the_run_resumes(stored):
    assert_complete(billow.resume(stored / "run", "limits.max_steps=1000", inline=True))


@pytest.mark.medium
@pytest.mark.parametrize("stored", ["3158c13"], indirect=True)
def test_the_run_resumes_with_its_former_sampling(stored):
    former = ("transforms.chain.0.by=uniform", "transforms.normaliser.outlier=null")
    assert_complete(billow.resume(stored / "run", "limits.max_steps=1000", *former, inline=True))


@pytest.mark.medium
def test_the_archive_trains_the_same_model(stored):
    overrides = (
        "source.producer=null",
        "source.record=false",
        "source.stream.engine=zarr",
        f"source.contact={stored}/run/recording/epoch-1.zarr",
        "limits.max_steps=1000",
    )
    assert_complete(
        billow.run(stored / "run/config.yaml", *overrides, out=stored / "new", inline=True)
    )


def test_a_checkpoint_of_a_future_format_is_refused(stored, caplog):
    (file,) = stored.glob("run/checkpoints/*/checkpoint.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 99}))
    with pytest.raises(billow.CheckpointError):
        billow.resume(stored / "run", inline=True)
    assert "needs a newer Billow" in caplog.text
