"""What leaves a run for other people's tools: texts stay texts, numbers are right."""

import csv
import math
import re
from html.parser import HTMLParser
from pathlib import Path

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

from workflow.commands.cli.app import main
from workflow.monitor.csv_files import write_csv
from workflow.monitor.page.png_files import write_png
from workflow.monitor.prometheus import METRICS, MetricsEndpoint, format_metrics
from workflow.monitor.report_html import render_report
from workflow.monitor.run_data import load_run
from workflow.monitor.run_stats import RunStats
from workflow.monitor.svg import HEIGHT, Line, chart, downsample
from workflow.state.journal import Journal
from workflow.state.liveness import RunStatus

EVIL = "</title></style></pre><script>alert('1')</script>\"><b onclick=x>\x1b[31m\n=1+2 ünï"


class Tags(HTMLParser):
    """Every element and attribute of a page."""

    def __init__(self, text):
        super().__init__()
        self.tags, self.attributes = set(), set()
        self.feed(text)

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.attributes |= {name for name, _ in attrs}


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


def test_markup_from_a_run_is_text_in_its_report(evil_run):
    html = render_report(load_run(evil_run))
    seen = Tags(html)
    assert not seen.tags & {"script", "b", "iframe", "link", "object"}
    assert html.count("<img ") == html.count('src="data:image/png;base64,') == 2
    assert not any(name.startswith("on") for name in seen.attributes)
    assert "&lt;script&gt;" in html
    assert "\x1b" not in html.partition("<h2>Config</h2>")[0]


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


def test_a_long_curve_keeps_its_peaks():
    x, y = np.linspace(0.0, 800.0, 100_000), np.zeros(100_000)
    y[[12_345, 80_000]] = 7.0, -3.0
    thin_x, thin_y = downsample(x, y)
    assert len(thin_x) <= 2 * 801
    assert thin_y.max() == 7
    assert thin_y.min() == -3
    assert thin_x[np.argmax(thin_y)] == pytest.approx(x[12_345], abs=1)
    assert np.all(np.diff(thin_x) >= 0)


@pytest.mark.parametrize(
    ("values", "log"),
    [
        ([1.0, 10.0, 100.0], True),
        ([-1.0, 10.0, 100.0], False),
        ([5.0, 5.0, 5.0], False),
        ([0.0, 0.0, math.nan], False),
        ([1e-300, 1.0, 1e300], True),
        ([1e300, -1e300, 0], False),
        ([1.0, 1.0 + 1e-15, 1.0], False),
    ],
)
def test_a_chart_has_ticks_and_stays_in_its_frame(values, log):
    line = Line(name="a", x=np.arange(3), y=np.array(values))
    drawn = chart("title", [line], x="step", y="loss")
    assert ("logarithmic" in drawn) == log
    assert 4 <= drawn.count('class="grid"') < 40
    (points,) = re.findall(r'points="([^"]+)"', drawn)
    heights = [float(point.split(",")[1]) for point in points.split()]
    assert all(0 <= height <= HEIGHT for height in heights)


def test_without_a_number_there_is_no_chart():
    line = Line(name="a", x=np.arange(2), y=np.array([math.nan, math.inf]))
    assert chart("title", [line], x="step", y="loss") == ""
