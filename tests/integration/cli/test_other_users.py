"""What is handed to other users has no credential, and their runs import only trusted code."""

import os
import shutil
import stat
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest

import billow
from workflow.commands.cli.app import main
from workflow.driver.checkpoints.resume import find, prepare_folder
from workflow.errors import CheckpointError
from workflow.state.journal import Journal

pytestmark = pytest.mark.medium

SECRET = "hunter2hunter2"
NOBODY = 65534
CODE = """
import os
import numpy as np
from torch import nn

def simulate(password):
    u = np.random.default_rng(0).normal(size=(8, 12))
    for step in range(24):
        yield {"u": np.roll(u, step, axis=1)}

def network(token, d_token, **unused):
    if os.path.exists("needs-token") and token == "***":
        raise PermissionError("wrong token")
    made = nn.Sequential(nn.Conv2d(1, d_token, 1), nn.SiLU(), nn.Conv2d(d_token, 1, 1))
    made.token = token
    return made
"""
CONFIG = {
    "source": {"producer": {"use": "theirs:simulate", "password": SECRET}, "record": True},
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
    "learners": {
        "count": 1,
        "model": {
            "use": "learners.supervised:Supervised",
            "network": {"use": "theirs:network", "token": SECRET, "d_token": 16},
        },
        "optimizer": {"use": "torch.optim:Adam", "lr": 0.01},
    },
    "limits": {"max_steps": 12},
}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    (folder / "theirs.py").write_text(CODE + f"\nAPI_KEY = '{SECRET}'\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        billow.run(CONFIG, out="run", inline=True)
        with billow.Writer("data.bp5") as writer:
            for step, fields in enumerate(sys.modules.pop("theirs").simulate("")):
                writer.write(step, fields)
    return folder


@pytest.fixture
def here(trained, tmp_path, monkeypatch):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    sys.modules.pop("theirs", None)


def content(path):
    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as archive:
            return b"".join(map(archive.read, archive.namelist()))
    return b"".join(f.read_bytes() for f in [path, *path.rglob("*")] if f.is_file())


def test_the_run_folder_and_the_copy_of_the_code_are_private(trained):
    assert stat.S_IMODE((trained / "run").stat().st_mode) == 0o700
    assert stat.S_IMODE((trained / "run/code/theirs.py").stat().st_mode) == 0o600


@pytest.mark.parametrize(
    "command",
    [
        "export run --out out.safetensors",
        "export run --quantize int8 --calibration-steps 0 --out out.safetensors",
        "export run --out out.onnx",
        pytest.param("export run --out out.pt2", marks=pytest.mark.medium),
        pytest.param("export run --out out.torchscript", marks=pytest.mark.torchscript),
        "infer run --on data.bp5 --out out.bp5",
        "evaluate run --on data.bp5 --out out",
        "report run --out out.html",
    ],
)
def test_no_output_of_a_command_has_a_credential(here, command, capsys):
    assert main(command.split()) == 0
    written = content(Path(command.split()[-1]))
    assert written
    assert SECRET.encode() not in written + "".join(capsys.readouterr()).encode()


def test_the_tables_of_a_report_have_no_credential(here):
    with Journal(here / "run/journal/ensemble.jsonl", "ensemble") as journal:
        journal.write("ensemble/member", parameters={"api_key": SECRET}, why=f"token={SECRET}")
    assert main(["report", "run", "--csv", "tables"]) == 0
    assert Path("tables/ensemble.member.csv").read_text().count("***") == 2
    assert SECRET.encode() not in content(Path("tables")) + content(Path("run/report.html"))


def test_a_copy_of_a_private_run_is_private_from_the_start(here):
    prepare_folder(find(here / "run"), here / "copy")
    assert stat.S_IMODE((here / "copy").stat().st_mode) == 0o700


def test_an_export_without_its_credential_predicts_like_the_run(here):
    billow.export("run", "out.safetensors", allow_failing=True)
    exported, original = (billow.load_model(p, trust="theirs") for p in ("out.safetensors", "run"))
    given = {"input": original.examples["input"]}
    np.testing.assert_array_equal(
        exported.predict(given)["target"], original.predict(given)["target"]
    )


def test_a_model_that_needs_its_credential_is_exported_only_as_a_graph(here, capsys):
    Path("needs-token").touch()
    assert main(["export", "run", "--out", "out.safetensors", "--allow-failing"]) == 2
    assert "wrong token" in capsys.readouterr().err
    assert not Path("out.safetensors").exists()
    assert main(["export", "run", "--out", "out.onnx", "--allow-failing"]) == 0


def give_away(folder):
    if os.geteuid():
        pytest.skip("needs root, to change a folder's owner")
    for path in (folder, *folder.rglob("*")):
        os.chown(path, NOBODY, NOBODY)


@pytest.mark.parametrize("place", ["run", "run/checkpoints/step-000012"])
@pytest.mark.parametrize(
    "command",
    ["evaluate --out out", "export --out out.safetensors", "infer --on data.bp5 --out out.bp5"],
)
def test_the_run_of_another_user_imports_only_trusted_code(here, command, place, capsys):
    give_away(here / "run")
    name, *options = command.split()
    assert main([name, place, *options]) == 2
    assert "--trust theirs" in capsys.readouterr().err
    assert "theirs" not in sys.modules
    assert main([name, place, *options, "--trust", "theirs"]) == 0


def test_a_name_in_the_config_alone_needs_trust_too(here):
    config = here / "run/config.yaml"
    config.write_text(config.read_text().replace("transforms.fields:NextStep", "json:dumps"))
    give_away(here / "run")
    with pytest.raises(CheckpointError, match="json:dumps"):
        billow.evaluate("run", trust="theirs")
