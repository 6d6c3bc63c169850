"""A run that was killed can be loaded, reported, scraped and shown in the example notebook."""

import ast
import csv
import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

import billow
from tests.support.pages import saved_data
from tests.support.runs import SMALL
from workflow.commands.cli.app import main
from workflow.state.journal import read_journal

ROOT = Path(__file__).parents[3]
NOTEBOOK = ROOT / "docs" / "a-run.ipynb"


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """The folder of a real run whose processes were all killed in its 35th training step."""
    place = tmp_path_factory.mktemp("killed")
    (place / "small.yaml").write_text(SMALL)
    folder = place / "runs" / "small"
    command = [
        sys.executable,
        "-m",
        "tests.support.programs.interrupted_run",
        place / "small.yaml",
        folder,
    ]
    struck = subprocess.run(
        [*map(str, command), str(int(signal.SIGKILL)), "35", "--inline"],
        cwd=ROOT, start_new_session=True, capture_output=True, text=True,
    )  # fmt: skip
    assert struck.returncode == -signal.SIGKILL, struck.stderr[-2000:]
    return folder


@pytest.mark.medium
def test_a_killed_run_is_loaded_whole(killed):
    run = billow.load_run(killed)
    events = [event for event in read_journal(killed) if event["event"] == "learner/loss"]
    assert run.state == "lost"
    assert run.learner.loss.value.tolist() == [event["value"] for event in events]
    assert run.learner.loss.step.max() >= 20  # the last 50 ms are lost
    assert run.config["name"] == "small"


@pytest.mark.medium
def test_the_example_notebook_runs(killed, tmp_path, monkeypatch):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    pyplot.switch_backend("agg")
    pyplot.close("all")  # of other tests
    shutil.copytree(killed, tmp_path / "runs" / "small")
    (tmp_path / "docs").mkdir()
    monkeypatch.chdir(tmp_path / "docs")
    names, shown, drawn = {}, [], 0
    for cell in json.loads(NOTEBOOK.read_text())["cells"]:
        if cell["cell_type"] == "code":
            shown.append(execute("".join(cell["source"]), names))
            drawn += any(axes.has_data() for axes in pyplot.gcf().axes)
            pyplot.close("all")
    assert "lost" in shown[0]
    assert "learner-1" in shown[2]
    assert drawn == 3


def execute(source, names):
    """Run a cell as a notebook does; returns what it shows of its last expression."""
    *body, last = ast.parse(source).body
    exec(compile(ast.Module(body, []), "cell", "exec"), names)
    return repr(eval(compile(ast.Expression(last.value), "cell", "eval"), names))


@pytest.mark.medium
def test_a_report_of_a_killed_run_stands_alone(killed, tmp_path, capsys):
    page, columns = tmp_path / "run.html", tmp_path / "columns"
    assert main(["report", str(killed), "--out", str(page), "--csv", str(columns)]) == 0
    saved = saved_data(page.read_text())
    news, charts = saved["news"], saved["charts"]
    assert "was lost" in news["problems"][0][1]
    assert "backward transfer" in str(news["words"])
    assert "KelvinHelmholtz" in news["config"]
    assert "picture" in charts["physics/truth"][0][1]
    with (columns / "learner.loss.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    losses = billow.load_run(killed).learner.loss
    assert [float(row["value"]) for row in rows] == losses.value.tolist()
    assert {row["learner"] for row in rows} == {"learner-0", "learner-1"}


@pytest.mark.medium
def test_what_prometheus_gets_of_a_killed_run(killed, capsys):
    assert main(["metrics", str(killed)]) == 0
    families = text_string_to_metric_families(capsys.readouterr().out)
    samples = {(s.name, s.labels.get("state")): s for f in families for s in f.samples}
    assert samples["billow_run_state", "lost"].value == 1
    assert samples["billow_run_state", "running"].value == 0
    steps = {event["step"] for event in read_journal(killed) if event["event"] == "reduce/update"}
    assert samples["billow_training_steps_total", None].value == len(steps)
    assert all(sample.labels["run"] == "small" for sample in samples.values())


@pytest.mark.medium
def test_a_report_that_cannot_be_written_is_a_plain_error(killed, tmp_path, capsys):
    assert main(["report", str(killed), "--out", str(tmp_path / "missing" / "run.html")]) == 2
    assert "--out" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["report", "metrics"])
def test_a_folder_that_is_no_run_is_refused(command, tmp_path, capsys):
    assert main([command, str(tmp_path)]) == 2
    assert "run folder" in capsys.readouterr().err
