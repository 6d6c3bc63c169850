"""Readers that start from a snapshot agree with a reading of the whole journal."""

import copy
import json
import random

import numpy as np
import pytest

from workflow.commands.cli import console
from workflow.commands.cli.display.final_block import print_summary
from workflow.monitor import overview_reader, run_data
from workflow.monitor.curve import POINTS, BoundedCurve
from workflow.monitor.overview import RunOverview
from workflow.monitor.overview_reader import OverviewReader, read_overview
from workflow.monitor.page.reader import CHARTS_FORMAT, PageReader, read_page
from workflow.monitor.page.state import PageState
from workflow.state.checkpoint import write_checkpoint
from workflow.state.journal import Journal, read_journal
from workflow.state.journal_reader import events_reversed

EVERY_BYTES = 4000
AHEAD = 30  # iterations that are read before training reaches them
SUMMARY = r"""{
    "status": "failed", "reason": "ValueError: no\n  in model.py\u001b", "ledger_closed": true,
    "ledger": {"produced": 0, "reasons": {}}, "loss_first": null, "loss_last": null, "samples": 9,
    "training_steps": 7, "first_step_s": 1, "wall_s": 2, "bytes": {}, "partners": {}, "restarts": 0,
    "weights_digest": null, "weights_agree": null, "learners_alive": 0, "updates_skipped": 0,
    "suspects": {}, "recording": [], "kind": "ValueError"
}"""


@pytest.fixture(autouse=True)
def _frequent_snapshots(monkeypatch):
    monkeypatch.setattr(overview_reader, "EVERY_BYTES", EVERY_BYTES)
    monkeypatch.setattr(overview_reader, "CHARTS_EVERY_BYTES", 8 * EVERY_BYTES)


@pytest.fixture
def journal(tmp_path):
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        read_ahead(journal, range(AHEAD))
        yield journal


def read_ahead(journal, iterations):
    for step in iterations:
        journal.write("stream/iteration", stream="s", step=step, value=2, held_out=step % 5 == 0)
        journal.write("stream/bytes", stream="s", step=step, terms={"read": 100})
        if step % 7 == 0:
            journal.write("frame/dropped", stream="s", step=step, value=1, by="cut", why="short")


def train(journal, steps, *, reads=True):
    for step in steps:
        read_ahead(journal, [step + AHEAD] if reads else [])
        journal.write("sample/insert", step=step, value=2)
        journal.write("learner/loss", learner="a", step=step, value=random.random())
        journal.write("reduce/update", step=step)


def resume(journal, step, since):
    ahead = [*range(step, step + AHEAD)]
    journal.write("run/resume", step=step, since=since, stream="s", after=step - 1, ahead=ahead)
    read_ahead(journal, ahead)


def facts(overview):
    tally = overview.tally
    counts = tally.steps, tally.seen, tally.samples, tally.dropped, tally.bytes, tally.loss.values
    return counts, [*tally.notes]


def from_the_start(folder):
    overview = RunOverview()
    for event in read_journal(folder):
        overview.take(event)
    return overview


@pytest.mark.medium
@pytest.mark.parametrize("charts", [None, CHARTS_FORMAT])
@pytest.mark.parametrize("seed", range(3))
def test_snapshots_survive_any_sequence_of_rollbacks(tmp_path, journal, seed, charts):
    rng, step, follower = random.Random(seed), 0, OverviewReader(tmp_path, charts=charts)
    for _ in range(6):
        train(journal, range(step, step := step + rng.randrange(1, 40)))
        since, lost = journal.size(), rng.randrange(1, 40)
        train(journal, range(step, step + lost))
        follower.read()
        if rng.random() < 0.5:
            resume(journal, step, since)
        else:
            journal.write("run/repeat", step=step)
            train(journal, range(step, step := step + lost), reads=False)
        expected = facts(from_the_start(tmp_path))
        assert facts(read_overview(tmp_path).overview) == expected
        assert len(follower.read()) <= 1  # earlier events are not announced again
        assert facts(follower.overview) == expected


def test_a_resumed_long_run_is_read_from_near_its_checkpoint(tmp_path, journal):
    train(journal, range(600))
    since = journal.size()
    train(journal, range(600, 620))
    read_overview(tmp_path)
    assert len([*(tmp_path / "snapshots").iterdir()]) < 15 < journal.size() / EVERY_BYTES / 4
    resume(journal, 600, since)
    reader = OverviewReader(tmp_path)
    assert len([*reader.each()]) < 250 < len([*read_journal(tmp_path)]) / 10
    assert facts(reader.overview) == facts(from_the_start(tmp_path))


def test_the_page_goes_on_from_an_earlier_snapshot_after_a_resume(tmp_path, journal):
    reader = OverviewReader(tmp_path, charts=CHARTS_FORMAT)
    for steps in (range(50), range(50, 60)):
        since = journal.size()
        train(journal, steps)
        reader.read()
        reader.save_charts()
    resume(journal, 50, since)
    reader = OverviewReader(tmp_path, charts=CHARTS_FORMAT)
    reader.load()
    assert reader.read_bytes() == since
    reader.read()
    page, whole = reader.charts, PageState(tmp_path)
    for event in read_journal(tmp_path):
        whole.take(event)
    for part in ("ledger", "reasons", "words"):
        assert page.news(0, 0.0)[part] == whole.news(0, 0.0)[part]


def test_one_snapshot_serves_the_page_and_readers_that_skip_its_charts(tmp_path, journal):
    train(journal, range(600))
    read_page(tmp_path)
    assert [*tmp_path.glob("snapshots/overview-*")]
    reader = OverviewReader(tmp_path, charts=CHARTS_FORMAT)
    reader.read()
    reader.save_charts()
    assert len([*tmp_path.glob("snapshots/charts-*")]) == 3
    newest = tmp_path / f"snapshots/charts-{journal.size()}"
    newest.write_bytes(newest.read_bytes()[:-8])  # damages only the charts
    reader = OverviewReader(tmp_path)
    assert not [*reader.each()]
    assert facts(reader.overview) == facts(from_the_start(tmp_path))
    assert len(read_page(tmp_path).charts["learning/total"].curves["training"]) == 600


def test_snapshots_of_the_first_version_are_ignored_and_replaced(tmp_path, journal, caplog):
    train(journal, range(100))
    old = tmp_path / "snapshots" / "overview-5000"
    old.parent.mkdir()
    old.write_text('{"code": 1, "places": {}, "known": ["RunOverview", {}], "arrays": []}\n')
    assert read_overview(tmp_path).overview.tally.steps == 100
    assert not old.exists()
    assert not caplog.records


def test_the_page_shows_a_preview_and_reloads_after_a_rollback(tmp_path, journal, monkeypatch):
    monkeypatch.setattr("workflow.monitor.page.reader.PREVIEW_BYTES", 0)
    train(journal, range(20))
    reader = PageReader(tmp_path)
    reader._preview_long_backlog()
    assert "preview" in reader.news({})["progress"]
    assert reader.chart({"name": "learning/total"})["curves"]
    reader._read()
    before = reader.news({})
    assert not before["reading"]
    journal.write("run/repeat", step=10)
    reader._read()
    assert reader.news({})["life"] != before["life"]
    assert reader.chart({"name": "learning/total"})["curves"][0]["x"] == [*range(10)]


def test_tables_that_are_read_later_are_those_of_the_snapshot(tmp_path, journal, monkeypatch):
    monkeypatch.setattr(run_data, "EAGER_BYTES", 0)
    train(journal, range(100))
    run = run_data.load_run(tmp_path)
    assert run.tally.steps == 100
    assert "_journal" not in vars(copy.copy(run))
    journal.write("run/repeat", step=50)
    train(journal, range(50, 60))
    assert run.learner.loss.step.tolist() == [*range(100)]


def test_the_console_skips_a_long_backlog_and_saves_nothing_wrong(
    tmp_path, journal, monkeypatch, capsys
):
    monkeypatch.setattr(console, "BACKLOG_BYTES", 5 * EVERY_BYTES)
    train(journal, range(200))
    with console.RunDisplay(tmp_path, plain=True) as display:
        display.turn()
        train(journal, range(200, 220))
    printed = capsys.readouterr().out
    assert "counts shown omit" in printed
    assert "samples 40 | steps 220" in printed
    assert read_overview(tmp_path).overview.tally.samples == 440
    with console.RunDisplay(tmp_path, plain=True):
        train(journal, range(220, 221))
    assert "samples 442 | steps 221" in capsys.readouterr().out


def test_events_are_found_from_the_end(journal):
    since = journal.size()
    train(journal, range(1000))
    found = [*events_reversed(journal.path, ["reduce/update"], start=since)]
    assert [event["step"] for _, event in found] == [*reversed(range(1000))]
    assert b'"step":500' in journal.path.read_bytes()[found[499][0] :].partition(b"\n")[0]


@pytest.mark.parametrize("count", [POINTS, POINTS + 1, 10 * POINTS + 3])
def test_a_curve_keeps_the_extremes_of_equal_sections(count):
    curve, values = BoundedCurve(), np.random.default_rng(0).random(count)
    for value in values.tolist():
        curve.append(value)
    section = 2 ** max(1, int(np.ceil(np.log2(2 * count / POINTS))))
    expected = set()
    for begin in range(0, count, section):
        some = values[begin : begin + section]
        expected |= {begin + some.argmin(), begin + some.argmax()}
    x, y = curve.sorted_points()
    assert len(x) <= POINTS
    assert x.tolist() == sorted(expected)
    assert y.tolist() == values[sorted(expected)].tolist() == list(curve.values)
    assert (curve.first, curve.last) == (values[0], values[-1])


def test_a_failed_run_prints_its_error_in_lines_and_names_its_weights(tmp_path, capsys):
    summary = json.loads(SUMMARY)
    facts = {"weights_digest": "abc123"}
    write_checkpoint(tmp_path / "checkpoints", step=7, state={}, moments={}, facts=facts, keep=1)
    print_summary(summary, tmp_path)
    first, second, *rest = capsys.readouterr().out.splitlines()
    assert first.split() == ["status", "failed:", "ValueError:", "no"]
    assert second.split() == ["in", "model.py?"]
    assert any(line.endswith("step-000007, digest abc123") for line in rest)
    note = RunOverview().take({"t": 0, "source": "run", "event": "run/end", "why": "a:\n  b\x1b"})
    assert note.endswith("run/end: a: b?")
