"""Run the manual's code blocks. CONTRIBUTING.md describes the conventions."""

import os
import re
import shutil
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import yaml

import billow
from tests.docs.pages import DOCS, PAGES, ROOT, blocks, file_name, followed_blocks, name
from tests.integration.test_wheel import clean_environment
from tests.integration.test_wheel import executable as executable
from tests.integration.test_wheel import wheel as wheel
from tests.support.command_line import started
from tests.support.slurm_site import wait_for
from workflow.driver.launch import load_plan
from workflow.state.journal import read_journal, run_file

TUTORIAL = DOCS / "tutorial.md"
RUNNABLE = ("sh", "python")
COPIED = re.compile(r"\(\.\./examples/(\w+\.py)\)[^.]*\. Copy it into your folder")
PLAIN_COMMAND = re.compile(r"(billow|python) [^&|<>;$]+")

# The generated config reference only illustrates syntax; its command is parsed, not run.
GUIDES = [
    pytest.param(page, id=name(page))
    for page in PAGES
    if page not in (TUTORIAL, DOCS / "config.md")
    and any(language in RUNNABLE for language, _ in followed_blocks(page))
]
FRAGMENTS = [
    pytest.param(code, id=f"{page.stem}-{index}")
    for page in PAGES
    for index, (language, code) in enumerate(blocks(page))
    if language == "yaml" and not file_name(code)
]


def commands_of(language, code, folder, programs):
    """Yield the commands that run a block. Plain ones need no shell, so they can be forks."""
    python = programs / "python"
    lines = code.replace("\\\n", "").splitlines()
    if language == "python":
        yield [python, "-c", code]
    elif python == Path(sys.executable) and all(map(PLAIN_COMMAND.fullmatch, lines)):
        for line in lines:
            expand = ["bash", "-c", f"printf '%s\\n' {line}"]
            program, *words = subprocess.check_output(expand, cwd=folder, text=True).splitlines()
            yield [python, *([] if program == "python" else [programs / program]), *words]
    else:
        yield ["bash", "-euo", "pipefail", "-c", code]


def follow(page, folder, programs, **variables):
    """Save the files of a page and execute its other blocks, with `programs` first in PATH.

    Returns:
        What each executed block printed.
    """
    path = os.pathsep.join([str(programs), os.environ["PATH"]])
    options = {"cwd": folder, "env": {**clean_environment(), "PATH": path, **variables}}
    printed = []
    for example in COPIED.findall(page.read_text(encoding="utf-8")):
        shutil.copy(ROOT / "examples" / example, folder)
    for language, code in followed_blocks(page):
        if file := file_name(code):
            (folder / file).write_text(code)
        elif language in RUNNABLE:
            printed.append("")
            for command in commands_of(language, code, folder, programs):
                with started(folder, command=command, **options) as process:
                    assert process.wait(timeout=600) == 0, f"{code}\n{process.output()}"
                printed[-1] += process.output()
    return printed


def live_metrics(run):
    """Return the metrics that the page of a run serves now, or "" if there is no page."""
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError, ValueError):
        address = (run / "page.url").read_text().strip().rstrip("/")
        with direct.open(f"{address}/metrics", timeout=30) as answer:
            return answer.read().decode()
    return ""


def has_trained(run):
    return run_file(run).exists() and '"reduce/update"' in run_file(run).read_text()


def first_live_losses(run):
    """Suspend a run until its page serves a loss, as it could end before its page has started."""
    start = next(event for event in read_journal(run) if event["event"] == "run/start")
    driver = psutil.Process(start["pid"])
    driver.suspend()
    try:
        return wait_for(lambda: "billow_loss{" in (text := live_metrics(run)) and text, 0.2)
    finally:
        driver.resume()


@pytest.fixture(scope="module")
def tutorial(executable, tmp_path_factory):
    """Follow the tutorial with the installed wheel: its folder, output and first live losses."""
    folder = tmp_path_factory.mktemp("tutorial")
    run = folder / "runs/first"
    with ThreadPoolExecutor(1) as pool:
        following = pool.submit(follow, TUTORIAL, folder, executable.parent)
        while not (following.done() or has_trained(run)):
            time.sleep(0.2)
        metrics = "" if following.done() else first_live_losses(run)
        return folder, following.result(), metrics


def rollout_errors(text):
    return {who: float(value) for who, value in re.findall(r"20 steps, (\w+): (\S+)", text)}


@pytest.mark.medium
def test_tutorial_leads_from_the_wheel_to_a_live_loss_and_a_picture(tutorial):
    folder, _, metrics = tutorial
    assert "billow_loss{" in metrics
    assert (folder / "rollout.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.medium
def test_tutorial_rollout_beats_persistence_as_shown(tutorial):
    """The tutorial's script computes both errors in NumPy, from the solver's own output."""
    real = rollout_errors(tutorial[1][-1])
    assert real["model"] < real["persistence"] / 5
    assert real == pytest.approx(rollout_errors(TUTORIAL.read_text(encoding="utf-8")), abs=0.05)


@pytest.mark.medium
def test_tutorial_shows_the_real_final_block(tutorial):
    (shown,) = (code for _, code in blocks(TUTORIAL) if code.startswith("status "))
    output = next(text for text in tutorial[1] if "billow watch runs/first --page" in text)
    real = output[output.rindex("\nstatus ") + 1 :]
    timings = r"takes \S+ \w+ \(CPU.*|the simulation took .*"
    real, shown = (re.sub(timings, "", text) for text in (real, shown))
    score = r"\d+\.\d+(?:e-\d+)?"
    varying = rf"{score}|in \d+ s, on .*|digest \w+|\d+ MB written"
    assert re.sub(varying, "", real) == re.sub(varying, "", shown)
    scores = [[float(value) for value in re.findall(score, text)] for text in (real, shown)]
    # Processors round differently, which moves the error of a rollout between 0.018 and 0.031.
    assert scores[0] == pytest.approx(scores[1], rel=0.2, abs=0.02)


@pytest.mark.slow
@pytest.mark.timeout(1200)  # the README trains two whole models
@pytest.mark.parametrize("page", GUIDES)
def test_guide_runs(page, tutorial, tmp_path):
    shutil.copytree(tutorial[0], tmp_path, dirs_exist_ok=True)
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    follow(page, tmp_path, Path(sys.executable).parent, PYTHONPATH=str(ROOT))
    for file in [*tutorial[0].glob("*.py"), *tutorial[0].glob("*.yaml")]:
        assert (tmp_path / file.name).read_bytes() == file.read_bytes(), f"{file.name} changed"


@pytest.mark.parametrize("code", FRAGMENTS)
@pytest.mark.medium
def test_config_fragment_is_valid(code):
    example = "khi-fields.yaml" if "transforms.fields" in code else "khi-laptop.yaml"
    config = yaml.safe_load((ROOT / "configs" / example).read_text())
    for key, value in yaml.safe_load(code).items():
        config[key] = config.get(key, {}) | value if isinstance(value, dict) else value
    if " files:" in code:  # a plan would look for them
        billow.load_config(config)
    else:
        load_plan(config)
