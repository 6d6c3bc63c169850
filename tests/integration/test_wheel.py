"""The built wheel, installed and used outside the checkout."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest
import yaml
import zarr

import billow
from tests.integration.page.conftest import chromium as chromium
from tests.support.command_line import started, wait_for_event

pytestmark = pytest.mark.slow

ROOT = Path(billow.__file__).parents[1]
PACKAGES = ("billow", "workflow", "producers", "transforms", "learners")
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")


def clean_environment():
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


def shortened(example):
    """Take a third of the steps. `test_cluster.py` runs the example as it is."""
    config = yaml.safe_load(example)
    config["replay"]["batches_per_sample"] /= 3
    return yaml.safe_dump(config)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    source = tmp_path_factory.mktemp("source")
    for name in (*PACKAGES, "configs", "benchmarks"):
        shutil.copytree(ROOT / name, source / name, symlinks=True)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    build = [*PIP, "wheel", "--no-deps", "--no-build-isolation", "--no-index", "."]
    subprocess.run(build, cwd=source, env=clean_environment(), check=True)
    return next(source.glob("*.whl"))


@pytest.fixture(scope="module")
def executable(wheel, tmp_path_factory):
    """`billow` in a new environment that borrows only the dependencies of this one."""
    home = tmp_path_factory.mktemp("environment")
    venv.create(home, symlinks=True)
    install = [*PIP, "--python", home / "bin/python", "install", "--no-deps", "--no-index", wheel]
    subprocess.run(install, env=clean_environment(), check=True)
    (next(home.glob("lib/*/site-packages")) / "shared.pth").write_text(
        sysconfig.get_path("purelib")
    )
    return home / "bin/billow"


def test_the_wheel_has_every_file_of_the_packages_and_no_caches(wheel):
    expected = {
        "billow/" * (package == "configs") + os.path.relpath(Path(folder, name), ROOT)
        for package in (*PACKAGES, "configs")
        for folder, _, names in os.walk(ROOT / package)
        for name in names
        if "__pycache__" not in folder and not name.startswith(".")
    }
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected
    assert {f"{package}/py.typed" for package in PACKAGES} < expected


def test_the_packages_have_no_link_which_a_zip_would_lose():
    paths = (path for package in (*PACKAGES, "configs") for path in (ROOT / package).rglob("*"))
    assert not [path for path in paths if path.is_symlink()]


def test_the_benchmarks_need_a_checkout(executable, tmp_path):
    options = {"cwd": tmp_path, "env": clean_environment(), "capture_output": True, "text": True}
    done = subprocess.run([executable, "bench", "pic"], **options)
    assert done.returncode == 2
    assert "Run them from a checkout" in done.stderr


@pytest.mark.parametrize("files", [["task.py"], ["task.py", "__init__.py"]])
def test_a_users_benchmarks_are_imported_and_their_code_is_recorded(executable, tmp_path, files):
    (tmp_path / "benchmarks").mkdir()
    for name in files:
        (tmp_path / "benchmarks" / name).write_text("def transform(arrays): return arrays")
    program = """
from workflow.data import plugins
from workflow.state.plugin_code import TRANSFORMS, describe_code
plugins.load("benchmarks.task:transform", "chain")
print(*describe_code({}, [{"use": "benchmarks.task:transform"}])[TRANSFORMS])
"""
    command = [executable.with_name("python"), "-c", program]
    found = subprocess.check_output(command, cwd=tmp_path, env=clean_environment(), text=True)
    assert found == "benchmarks.task:transform\n"


def test_a_run_with_a_live_page_is_terminated_and_resumes_exactly(executable, tmp_path, chromium):
    options = {"command": [executable], "cwd": tmp_path, "env": clean_environment()}

    def complete(*arguments):
        with started(tmp_path, *arguments, **options) as process:
            assert process.wait() == 0, process.output()
        return process.output()

    def summary(name):
        return json.loads((tmp_path / name / "summary.json").read_text())

    assert complete("--version").split() == ["billow", billow.__version__]
    example = complete("init", "--example", "picongpu-recording")
    assert str(executable.parents[1]) in example
    (tmp_path / "my.yaml").write_text(shortened(example))

    paced = "source.producer.rate_hz=0.5"  # so that the signal arrives in mid-stream
    with (
        chromium.new_page() as tab,
        started(tmp_path, "run", "my.yaml", paced, "--page", "--out", "run", **options) as run,
    ):
        errors = []
        tab.on("pageerror", lambda error: errors.append(error))
        tab.set_default_timeout(120_000)
        wait_for_event("run/start", tmp_path / "run", run)
        tab.goto((tmp_path / "run/page.url").read_text().strip())
        wait_for_event("reduce/update", tmp_path / "run", run)
        tab.wait_for_selector("#learning canvas")
        run.terminate()
        assert run.wait() == 130, run.output()
        assert errors == []
    stopped = summary("run")

    complete("run", "--resume", "run", "source.producer.rate_hz=0")
    complete("run", "my.yaml", "--inline", "--out", "unbroken")
    resumed, unbroken = summary("run"), summary("unbroken")
    assert 0 < stopped["training_steps"] < resumed["training_steps"]
    assert stopped["frames_lost"] == 0
    assert resumed["weights_digest"] == unbroken["weights_digest"]
    assert resumed["loss_last"] < resumed["loss_first"]


def test_a_run_on_ray_records_picongpu_and_resumes_from_its_archive(executable, tmp_path):
    options = {"command": [executable], "cwd": tmp_path, "env": clean_environment()}

    def complete(*arguments):
        with started(tmp_path, *arguments, **options) as process:
            assert process.wait() == 0, process.output()
        return process.output()

    def run(out, *arguments):
        complete("run", *arguments, "--out", out)
        summary = json.loads((tmp_path / out / "summary.json").read_text())
        assert summary["ledger_closed"]
        return summary

    (tmp_path / "my.yaml").write_text(
        shortened(complete("init", "--example", "picongpu-recording"))
    )
    whole = run("whole", "my.yaml", "source.record=true")
    (recording,) = whole["recording"]
    archive = tmp_path / "whole" / recording["archive"]
    assert whole["status"] == recording["end"] == "ended"
    assert whole["loss_last"] < whole["loss_first"]
    assert zarr.open_group(archive, mode="r")["iterations"].shape == (whole["iterations"],)

    stopped = run("stopped", "my.yaml", "source.record=true", "limits.max_steps=40")
    assert 0 < stopped["training_steps"] < whole["training_steps"]
    from_archive = [
        "source.producer=null",
        "source.record=false",
        "source.stream.engine=zarr",
        f"source.contact={archive}",
    ]
    # The test above resumes from the producer on Ray.
    for out, source in {"from-producer": ["--inline"], "from-archive": from_archive}.items():
        resumed = run(out, "--resume", "stopped", *source, "limits.max_steps=null")
        assert resumed["status"] == "ended"
        assert resumed["training_steps"] == whole["training_steps"]
        assert resumed["weights_digest"] == whole["weights_digest"]
