"""Programs written for a release keep working, and the data it stored still opens.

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

HERE = Path(__file__).parent
APIS = {file.parent.name: json.loads(file.read_text()) for file in sorted(HERE.glob("*/api.json"))}
JOIN = ":invitation", ":join_command"
CONFIGS = {file.read_text(): file for file in sorted(HERE.glob("*/configs/*"))}  # each text once


def command(*arguments):
    return resolve_name("workflow.cli:main")([*map(str, arguments)])


@pytest.fixture(params=["3158c13", "checkpoint-format-2"])
def stored(request, tmp_path):
    """A folder with a stored run and its export. Later releases bring their own `program.py`."""
    with tarfile.open(HERE / request.param / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.mark.medium
@pytest.mark.parametrize("release", APIS)
def test_every_name_imports_and_takes_its_arguments(release):
    missing = {}
    for path, arguments in APIS[release]["names"].items():
        found = resolve_name(path)
        if isinstance(found, EnumType):
            continue  # its signature is Python's, and varies with the version
        if arguments and (lost := set(arguments) - set(inspect.signature(found).parameters)):
            missing[path] = lost
    # A command line shows its token to all users. That function was never in the manual.
    assert {path: lost for path, lost in missing.items() if not path.endswith(JOIN)} == {}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("release", "name"), [(r, name) for r in APIS for name in APIS[r]["flags"]]
)
def test_every_flag_exists(release, name, capsys):
    with pytest.raises(SystemExit, match="0"):
        command(name, "--help")
    assert set(APIS[release]["flags"][name]) <= set(
        re.findall(r"(?m)^  (?:-\w, )?(--[\w-]+)", capsys.readouterr().out)
    )


@pytest.mark.medium
@pytest.mark.parametrize(
    "config", CONFIGS.values(), ids=lambda path: f"{path.parts[-3]}-{path.stem}"
)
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
    subprocess.run([sys.executable, program, "open"], cwd=stored, check=True)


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
