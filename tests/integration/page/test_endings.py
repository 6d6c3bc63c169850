"""In a browser, the page shows one run and its true state, however that ends and goes on."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import psutil
import pytest
import yaml

from tests.support.pages import open_unfolded, page, until, write_run
from tests.support.sources.studies import study
from workflow.state.journal import Journal, read_journal

pytestmark = pytest.mark.slow

SOLVER = '''
import time
from pathlib import Path

import numpy as np


def simulate(seed, speed):
    """While there is a file `pause`, stand still after so many outputs and a checkpoint."""
    u = np.random.default_rng(seed).normal(size=16)
    for _ in range(8):
        with open("outputs", "a") as outputs:
            outputs.write(".")
        while Path("pause").exists() and is_due():
            Path("paused").touch()
            time.sleep(0.02)
        yield {"u": u}
        u = u + speed * (np.roll(u, 1) - u) / 8


def is_due():
    has_checkpoint = any(Path("run/checkpoints").glob("step-*[0-9]"))
    return has_checkpoint and Path("outputs").stat().st_size >= 150
'''


@contextmanager
def paused(folder, arguments):
    """Start `billow` in a folder, and yield its process once its simulation stands still."""
    for name in ("outputs", "paused"):
        (folder / name).unlink(missing_ok=True)
    (folder / "pause").touch()
    with subprocess.Popen([sys.executable, "-m", "billow", *arguments], cwd=folder) as run:
        children = []
        try:
            until(lambda: (folder / "paused").exists() or run.poll() is not None)
            assert run.poll() is None
            children = psutil.Process(run.pid).children()
            yield run
        finally:
            for process in (run, *children):  # the page's server would outlast the test
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def row(tab, label):
    return tab.locator(f"dt:text-is('{label}') + dd").inner_text()


def highest(tab, url, chart, curve):
    curves = tab.request.get(f"{url}chart", params={"name": chart}).json()["curves"]
    (values,) = (one["y"] for one in curves if one["name"] == curve)
    return max(value for value in values if value is not None)


def journaled_outputs(folder):
    produced, seen = (
        len({event["step"] for event in read_journal(folder) if event["event"] == name})
        for name in ("producer/iteration", "stream/iteration")
    )
    return f"{produced} produced, {seen} seen"


def says_that_something_runs(tab):
    texts = " ".join(tab.locator("header, #flow, dl, #members, .table").all_inner_texts())
    return re.findall(r"\b(?:running|active|alive|in flight)\b", texts)


def test_a_run_is_killed_and_resumed_under_its_own_server(tab, tmp_path):
    config, folder = study(), tmp_path / "run"
    config["source"]["producer"] = {"use": "solver:simulate"}
    config["source"]["ensemble"] |= {"members": 72, "concurrency": 4}
    config["learners"]["checkpoint_every"] = 20
    (tmp_path / "solver.py").write_text(SOLVER)
    (tmp_path / "my.yaml").write_text(yaml.safe_dump(json.loads(json.dumps(config))))
    with ExitStack() as stack:
        start = ["run", "my.yaml", "--inline", "--page", "--out", "run"]
        run = stack.enter_context(paused(tmp_path, start))
        url = (folder / "page.url").read_text().strip()
        open_unfolded(tab, url)
        tab.select_option("#axis", "samples")
        tab.locator("#flow", has_text=re.compile(r"[1-4] running")).wait_for()
        run.kill()
        run.wait()
        tab.locator("#state", has_text="lost").wait_for()
        assert re.search(r"[1-4] stopped", row(tab, "ensemble"))
        assert says_that_something_runs(tab) == []
        tab.screenshot(path=tmp_path / "lost.png")

        command = shlex.split(tab.inner_text("#alerts li").partition("To resume it: ")[2])
        run = stack.enter_context(paused(tmp_path, command[command.index("run") :]))
        tab.locator("#learning figure[aria-label*='resumed at samples']").wait_for()
        until(lambda: row(tab, "outputs").startswith(journaled_outputs(folder)))
        assert tab.input_value("#axis") == "samples"
        assert re.fullmatch(r"\d+ of 72 members done, [1-4] running", row(tab, "ensemble"))

        (tmp_path / "pause").unlink()
        assert run.wait() == 0
        tab.locator("#state", has_text="ended").wait_for()
        tab.locator("#ensemble dd", has_text="72 of 72 members done").wait_for()
        summary = json.loads((folder / "summary.json").read_text())
        assert summary["frames_produced"] == summary["frames_seen"] == 72 * 8
        assert row(tab, "outputs") == "576 produced, 576 seen, 72 only inputs, 0 lost"
        assert row(tab, "samples").startswith(f"{summary['samples']};")
        assert tab.inner_text("#progress").startswith(f"{summary['training_steps']} steps")
        assert f"trained on {summary['ledger']['trained']}" in tab.inner_text("#ledger")
        assert says_that_something_runs(tab) == []
        assert highest(tab, url, "stream/lag", "behind") == 1
        assert highest(tab, url, "ensemble/members", "running") == 4
        tab.screenshot(path=tmp_path / "resumed.png", full_page=True)
    assert tab.said == []


def write_judged_run(folder, *, error, digest, validations):
    write_run(folder, [error] * (validations - 1) + [error / 2])
    with Journal(folder / "journal" / "run.jsonl", "run") as journal:
        scores = {"metric": "VRMSE", "value": error, "baselines": {"persistence": 1.0}}
        journal.write("validation/baselines", step=10, **scores)
        journal.write("weights/digest", step=10, learner=digest, value=digest)


@pytest.mark.parametrize("validations", [2, 3, 9], ids=["shorter", "as long", "longer"])
def test_a_run_that_takes_the_place_of_another_is_shown_alone(tab, tmp_path, validations):
    folder = tmp_path / "run"
    write_judged_run(folder, error=0.5, digest="a", validations=3)
    with page(folder) as url:
        open_unfolded(tab, url)
        tab.locator("#verdict.good").wait_for()
        write_judged_run(tmp_path / "next", error=8.0, digest="b", validations=validations)
        shutil.rmtree(folder)
        (tmp_path / "next").rename(folder)
        tab.locator("#verdict.bad", has_text="8.00 times").wait_for()
        tab.locator("#learning figure[aria-label*='validation from 8 to 4']").wait_for()
        assert tab.inner_text("#progress").startswith(f"{10 * validations} steps")
        assert row(tab, "weights") == "b in 1 learner(s) at step 10"
        assert tab.locator("#alerts li").count() == 0
        tab.screenshot(path=tmp_path / "replaced.png")
        shutil.rmtree(folder)
        tab.locator("#why", has_text="its folder does not exist").wait_for()
    assert tab.said == []


def test_a_replaced_run_has_new_curves_in_a_comparison(tab, tmp_path):
    first, second = (write_run(tmp_path / name, [3.0, 2.0]) for name in "ab")
    with page(first, others=[second]) as url:
        tab.goto(url)
        tab.locator("#learning figure[aria-label*='b: validation from 3 to 2']").wait_for()
        shutil.rmtree(second)
        write_run(second, [7.0, 5.0])
        tab.locator("#learning figure[aria-label*='b: validation from 7 to 5']").wait_for()
        tab.locator("#runs td:text-is('5')").first.wait_for()
