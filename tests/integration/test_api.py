"""`import billow`: the public Python interface."""

import copy
import json
import os
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from types import SimpleNamespace

import pytest

import billow
from tests.support.sources.foreign_series import config_for, write_series
from workflow.commands.cli.app import main
from workflow.config.examples import example_names
from workflow.system.install import install_command

pytestmark = pytest.mark.no_forks


def python(program, **options):
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, **options
    )


@pytest.mark.medium
def test_importing_loads_neither_torch_nor_ray():
    names = "billow.run, billow.load_run, billow.load_config, billow.Frame, billow.Model"
    done = python(f"import sys, billow; {names}; print({{'torch', 'ray'}} & set(sys.modules))")
    assert done.stdout.strip() == "set()", done.stderr


def test_every_public_name_resolves_and_is_documented():
    assert [name for name in billow.__all__ if not getattr(billow, name).__doc__] == []


@pytest.mark.medium
def test_run_and_resume_work_in_a_thread(tmp_path):
    config, out = config_for(write_series(tmp_path / "s.bp5", range(9))), tmp_path / "run"
    whole = billow.run(config, out=str(tmp_path / "whole"), inline=True)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(billow.run, config, "limits.max_steps=4", out=out, inline=True).result()
        rest = pool.submit(billow.resume, out, "limits.max_steps=null", inline=True).result()
    assert (first.state, rest.state) == ("stopped", "ended")
    assert list(copy.deepcopy(rest.learner).loss.step) == list(whole.learner.loss.step)
    assert rest.summary["weights_digest"] == whole.summary["weights_digest"]


@pytest.mark.slow
def test_one_process_starts_ray_twice_from_different_threads(tmp_path):
    config = config_for(write_series(tmp_path / "s.bp5", range(9)))
    config["learners"]["count"] = config["transforms"]["count"] = 1
    program = f"""
import billow, concurrent.futures
with concurrent.futures.ThreadPoolExecutor() as pool:
    first = pool.submit(billow.run, {config}, "limits.max_steps=4").result()
print(billow.resume(first.folder, "limits.max_steps=null").summary["weights_digest"])
"""
    done = python(program, cwd=tmp_path)
    whole = billow.run(config, out=tmp_path / "whole", inline=True)
    assert done.stdout.strip() == whole.summary["weights_digest"], done.stderr


@pytest.mark.parametrize("file", ["transforms.py", "workflow/__init__.py"])
def test_a_module_that_hides_one_of_ours_is_named(tmp_path, file):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    done = python("import billow; billow.run", cwd=tmp_path)
    assert f"{tmp_path / file.split(os.sep)[0]} hides Billow's own package" in done.stderr


def test_a_plug_in_that_one_of_our_packages_hides_is_named(tmp_path, monkeypatch):
    (tmp_path / "transforms.py").write_text("class Mine: ...")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(billow.ConfigError, match=r"transforms\.py has the same name as Billow's"):
        billow.run(config_for("s.sst"), "transforms.chain.0={use: 'transforms:Mine'}")


@pytest.mark.medium
@pytest.mark.parametrize("name", example_names())
def test_an_example_is_valid_in_any_folder(name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "--example", name]) == 0
    (tmp_path / "mine.yaml").write_text(capsys.readouterr().out)
    assert main(["check", "mine.yaml"]) == 0


def test_an_unknown_example_lists_the_known_ones(capsys):
    assert main(["init", "--example", "nothing"]) == 2
    assert "khi-laptop" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "file:///my%20code", "dir_info": {"editable": True}}, ["-e", "/my code[plot]"]),
        ({"url": "file:///b.whl", "archive_info": {}}, ["/b.whl[plot]"]),
        (
            {"url": "file:///repo", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            ["billow[plot] @ git+file:///repo@abc"],
        ),
        ({}, ["/path/to/billow[plot]"]),
    ],
)
def test_extras_are_installed_from_where_billow_came(monkeypatch, origin, arguments):
    installed = SimpleNamespace(read_text=lambda name: json.dumps(origin))
    monkeypatch.setattr(metadata, "distributions", lambda name: [installed])
    assert shlex.split(install_command("plot"))[4:] == arguments
