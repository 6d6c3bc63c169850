"""What leaves a run for other people's tools: texts stay texts, numbers are right."""

import csv
import math
import re
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.pages import saved_data, write_run
from workflow.commands.cli.app import main
from workflow.monitor.csv_files import write_csv
from workflow.monitor.page.png_files import write_png
from workflow.monitor.page.saved_page import render_page
from workflow.monitor.prometheus import METRICS, MetricsEndpoint, format_metrics
from workflow.monitor.run_data import load_run
from workflow.monitor.run_stats import RunStats
from workflow.state.journal import Journal
from workflow.state.liveness import RunStatus

EVIL = "</title></style></pre><script>alert('1')</script>\"><b onclick=x>\x1b[31m\n=1+2 ünï"


@pytest.fixture
def evil_run(tmp_path):
    """A run in which every text is markup, and numbers are none."""
    (tmp_path / "config.yaml").write_text(f"name: |\n  {EVIL!r}\nnote: {EVIL!r}\n")
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        for step in range(4):
            terms = {EVIL: 1.0 + step, "window": 2.0}
            journal.write("learner/join", learner=EVIL, step=step)
            journal.write("learner/loss", step=step, learner=EVIL, value=1.0 + step, terms=terms)
            journal.write("learner/lost", step=step, learner=EVIL, why=EVIL)
            journal.write("forgetting/loss", step=step, terms=terms)
            journal.write("stream/iteration", step=EVIL, value=EVIL, stream=EVIL)
            journal.write("reduce/update", step=step, suspects={EVIL: EVIL})
            journal.write(EVIL, **{EVIL: EVIL})
            journal.write("physics/fields", step=step, terms={EVIL: 2.0**step, "odd": EVIL})
            said = {"what": EVIL, "unit": EVIL, "low": 0, "high": 1, "x": [EVIL] * 3, "y": step}
            for name in (EVIL, "density"):
                journal.write(
                    "physics/picture", step=step, name=name, pixels=[1, 2], base64="AP8=", **said
                )
            journal.write("learner/picture", name=3, pixels=EVIL)
            journal.write("learner/heldout_loss", step=step, value=["no number"])
    (tmp_path / "summary.json").write_text('{"status": "ended", "ledger": {"produced": "<b>"}}')
    return tmp_path


def test_markup_from_a_run_is_text_in_its_report(evil_run, tmp_path_factory):
    html, plain = render_page(evil_run), render_page(write_run(tmp_path_factory.mktemp("a"), [1]))
    assert html.count("<") == plain.count("<")
    assert "</title></style></pre><script>" in saved_data(html)["news"]["config"]
    assert "\x1b" not in html


@pytest.mark.medium
def test_every_chart_of_the_page_is_a_picture_whatever_its_names_are(evil_run, tmp_path):
    files = write_png(evil_run, tmp_path / "png")
    assert {file.name for file in files} >= {"learning-total.png", "physics-density.png"}
    assert sorted(files) == sorted((tmp_path / "png").iterdir())
    assert all(file.read_bytes().startswith(b"\x89PNG") for file in files)


def test_links_in_a_run_folder_lead_nowhere(evil_run, tmp_path_factory):
    mine = tmp_path_factory.mktemp("elsewhere") / "mine.txt"
    mine.write_text("a secret")
    for name in ("config.yaml", "report.html"):
        (evil_run / name).unlink(missing_ok=True)
        (evil_run / name).symlink_to(mine)
    assert main(["report", str(evil_run)]) == 0
    assert mine.read_text() == "a secret"
    assert "a secret" not in (evil_run / "report.html").read_text()


def test_no_spreadsheet_runs_what_a_run_said(evil_run, tmp_path):
    with Journal(evil_run / "journal" / "run.jsonl", "run") as journal:
        journal.write("run/note", value="=1+2", other="-3", number=-3, parts=[1, 2])
    files = write_csv(load_run(evil_run), tmp_path / "csv")
    assert all(file.parent == tmp_path / "csv" for file in files)
    assert len(set(files)) == len(files) == len(load_run(evil_run).tables)
    with (tmp_path / "csv" / "run.note.csv").open(newline="") as file:
        (row,) = csv.DictReader(file)
    assert (row["value"], row["other"], row["number"]) == ("'=1+2", "'-3", "-3")
    assert row["parts"] == "[1, 2]"


def test_every_metric_is_documented_and_can_be_parsed(evil_run):
    text = MetricsEndpoint(evil_run).render()
    families = {family.name: family for family in text_string_to_metric_families(text)}
    names = {sample.name for family in families.values() for sample in family.samples}
    assert names <= set(METRICS)
    page = (Path(__file__).parents[3] / "docs/development/formats.md").read_text()
    assert set(re.findall(r"`(billow_\w+)`", page)) == set(METRICS)
    (suspect,) = families["billow_suspect"].samples
    assert "<script>" in suspect.labels["learner"]


def test_numbers_reach_prometheus_as_they_are():
    tally = RunStats()
    for value in (math.nan, math.inf, 0.1):
        tally.add({"t": 5.5, "source": "run", "event": "learner/heldout_loss", "value": value})
        text = format_metrics(tally, RunStatus(state="running", why=""), run='a "run"\\\n')
        samples = [s for f in text_string_to_metric_families(text) for s in f.samples]
        (loss,) = (s for s in samples if s.name == "billow_loss")
        assert repr(loss.value) == repr(value)
        assert loss.labels == {"run": 'a "run"\\\n', "data": "held_out"}


def test_a_scrape_has_what_came_since_the_last(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        endpoint = MetricsEndpoint(tmp_path)
        for steps in (1, 2, 3):
            journal.write("reduce/update", step=steps - 1)
            assert f'billow_training_steps_total{{run="{tmp_path.name}"}} {steps}.0\n' in (
                endpoint.render()
            )


def test_scrapes_count_once_what_a_resumed_run_does_again(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        endpoint = MetricsEndpoint(tmp_path)
        since = journal.size()
        journal.write("sample/insert", value=50)
        assert f'billow_samples_total{{run="{tmp_path.name}"}} 50.0\n' in endpoint.render()
        journal.write("run/resume", since=since, after=0, stream="khi")
        journal.write("sample/insert", value=70)
        assert f'billow_samples_total{{run="{tmp_path.name}"}} 70.0\n' in endpoint.render()
