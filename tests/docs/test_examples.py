"""Run the manual's code blocks. CONTRIBUTING.md describes the conventions."""

import os
import shlex
import shutil
import sys

import pytest
import yaml

from tests.docs.pages import DOCS, PAGES, ROOT, blocks, file_name, name
from tests.support.command_line import BILLOW, started
from workflow.driver.launch import load_plan

pytestmark = pytest.mark.slow

TUTORIAL = DOCS / "tutorial.md"
SHELL = f"""set -euo pipefail
billow() {{ {shlex.join(BILLOW)} "$@"; }}
python() {{ {shlex.quote(sys.executable)} "$@"; }}
"""


def is_runnable(language, code):
    return language in ("sh", "python") and not code.startswith("# Not run by the docs tests: ")


# The generated config reference only illustrates syntax; its command is parsed, not run.
GUIDES = [
    page
    for page in PAGES
    if page not in (TUTORIAL, DOCS / "config.md") and any(is_runnable(*b) for b in blocks(page))
]
FRAGMENTS = [
    pytest.param(code, id=f"{page.stem}-{index}")
    for page in PAGES
    for index, (language, code) in enumerate(blocks(page))
    if language == "yaml" and not file_name(code)
]


def follow(page, folder):
    """Save the files of a page and execute its other blocks, in order."""
    activated = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PATH": activated}
    for language, code in blocks(page):
        if file := file_name(code):
            (folder / file).write_text(code)
        elif is_runnable(language, code):
            program, script = ("bash", SHELL + code) if language == "sh" else (sys.executable, code)
            with started(folder, "-c", script, command=[program], cwd=folder, env=environment) as p:
                assert p.wait(timeout=300) == 0, f"{code}\n{p.output()}"


@pytest.fixture(scope="module")
def tutorial(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tutorial")
    follow(TUTORIAL, folder)
    return folder


def test_tutorial_runs_outside_the_checkout(tutorial):
    assert (tutorial / "report.html").is_file()
    assert (tutorial / "model.safetensors").is_file()


@pytest.mark.parametrize("page", GUIDES, ids=name)
def test_guide_runs(page, tutorial, tmp_path):
    shutil.copytree(tutorial, tmp_path, dirs_exist_ok=True)
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    follow(page, tmp_path)


@pytest.mark.parametrize("code", FRAGMENTS)
def test_config_fragment_is_valid(code):
    config = yaml.safe_load((ROOT / "configs" / "khi-laptop.yaml").read_text())
    for key, value in yaml.safe_load(code).items():
        config[key] = config.get(key, {}) | value if isinstance(value, dict) else value
    load_plan(config)
