"""The page's counts after a resume or an ending, and after its run was replaced."""

import json
import random
import shutil
import time
from collections import Counter

import pytest

from tests.support.pages import write_run
from workflow.ingest.ensemble.history import journal_path, read_history
from workflow.monitor import overview_reader
from workflow.monitor.curve import BoundedCurve
from workflow.monitor.overview_reader import OverviewReader, read_overview
from workflow.monitor.page.charts import Slope
from workflow.monitor.page.flow import format_rate
from workflow.monitor.page.reader import CHARTS_FORMAT, read_page
from workflow.monitor.page.run_table import RunTable
from workflow.monitor.page.state import PageState
from workflow.monitor.prometheus import MetricsEndpoint
from workflow.scoring.outcome import verdict
from workflow.state.journal import Journal, run_file

LATER = time.time() + 10**6  # when a run without a heartbeat is lost


def feed(page, *events):
    for name, fields in events:
        page.take({"t": 1000.0 + page.events, "source": "run", "event": name, **fields})


def rows(news):
    return {label: text for panel in news["words"].values() for label, text, _ in panel}


@pytest.mark.parametrize(
    "starts",
    [
        [range(5), range(9)],
        [range(5), range(3, 9), range(3, 7)],
        [[10, 40, 30], [10, 40, 30, 20, 5]],
        [[9, 8, 7], [8, 7, 6]],
    ],
    ids=["from the start", "from a checkpoint", "shuffled", "falling"],
)
def test_each_output_is_produced_once_wherever_a_resume_begins(tmp_path, monkeypatch, starts):
    monkeypatch.setattr(overview_reader, "EVERY_BYTES", 1)
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        for steps in starts:
            journal.write("producer/start", epoch=1)
            for step in steps:
                journal.write("producer/iteration", step=step, value=2)
            reader = OverviewReader(tmp_path)  # which goes on from a snapshot
            assert len([*reader.each()]) == 1 + len(steps)
    assert reader.overview.tally.produced == 2 * len(set().union(*starts))


@pytest.mark.parametrize("resumes", [1, 2])
def test_outputs_that_are_read_again_were_no_backlog(tmp_path, resumes):
    with (
        Journal(tmp_path / "journal/run.jsonl", "run") as run,
        Journal(tmp_path / "journal/producer-1.jsonl", "producer") as producer,
    ):

        def stream(steps):
            for step in steps:
                producer.write("producer/iteration", step=step, value=1)
                run.write("stream/iteration", stream="s", step=step, value=1)

        producer.write("producer/start", epoch=1)
        stream(range(10))
        since = run.size()
        for _ in range(resumes):
            stream(range(10, 30))
            run.write("run/resume", step=0, since=since, stream="s", after=9, ahead=[])
            producer.write("producer/start", epoch=1)
        stream(range(10, 40))
    page = read_page(tmp_path)
    assert page.charts["stream/lag"].curves["behind"].values == (1, 0) * 40
    assert rows(page.news(0, LATER))["outputs"] == "40 produced, 40 seen, 0 lost"


def test_arrivals_that_are_journaled_late_are_no_backlog(tmp_path):
    page = PageState(tmp_path)
    feed(page, *(("producer/iteration", {"t": step, "step": step}) for step in range(5)))
    feed(page, *(("stream/iteration", {"t": step + 0.1, "step": step}) for step in range(3)))
    feed(page, ("run/heartbeat", {"t": 9}))
    assert page.charts["stream/lag"].curves["behind"].values == (1, 0, 1, 0, 1, 0, 1, 2)


@pytest.mark.parametrize("kept", [0, 1, 2, 5, 8])
def test_a_truncated_curve_stays_within_its_limit(kept):
    curve = BoundedCurve(8)
    for x in range(16):
        curve.add(x, x)
    stored = curve.values
    curve.truncate(stored[kept - 1] if kept else -1)
    assert curve.values == stored[:kept]
    for x in range(16, 200):
        curve.add(x, -x)
        assert len(curve) <= 8
    assert min(curve.values) == -199


@pytest.mark.parametrize("seed", range(20))
def test_the_members_are_those_of_the_ensembles_history(tmp_path, seed):
    rng, spec = random.Random(seed), {"parameters": {}, "seed": 0, "held_out": False, "point": []}
    with Journal(journal_path(tmp_path), "ensemble") as journal:

        def report(member, state):
            journal.write("ensemble/member", member=member, state=state, attempt=1, why="", **spec)

        for _ in range(3):
            history = read_history(tmp_path)
            active, started = [*history.turns], len(history.members)
            for member in active:
                report(member, "running")
            first = len(history.owners)
            for iteration in range(first, first + 12):
                if len(active) < 3:
                    report(started, "running")
                    active.append(started)
                    started += 1
                member, output = rng.choice(active), {"position": 0, "digest": ""}
                journal.write("ensemble/output", member=member, iteration=iteration, **output)
                state = rng.choice(["done", "failed", "retrying", None, None])
                if state:
                    report(member, state)
                if state in ("done", "failed"):
                    active.remove(member)
            journal.write("ensemble/rewind", after=rng.randrange(first, first + 12))
            shown = read_overview(tmp_path).overview.tally.ensemble
            states = [member.state for member in read_history(tmp_path).members]
            states = [state if state in ("done", "failed") else "stopped" for state in states]
            assert shown.states == dict(enumerate(states))
            assert +Counter(shown.counts) == Counter(states)


@pytest.mark.parametrize("status", ["ended", "stopped", "failed", None])
def test_nothing_runs_in_a_run_that_is_over(tmp_path, status):
    page = PageState(tmp_path)
    feed(
        page,
        ("producer/start", {}),
        ("learner/join", {"learner": "a"}),
        ("ensemble/member", {"member": 0, "state": "running", "total": 3}),
        ("ensemble/member", {"member": 1, "state": "retrying"}),
        ("producer/iteration", {"step": 0}),
        ("stream/iteration", {"step": 0}),
    )
    if status:
        (tmp_path / "summary.json").write_text(json.dumps({"status": status}))
    news = page.news(0, LATER)
    assert rows(news)["ensemble"] == "0 of 3 members done, 2 stopped"
    assert [row[1] for row in news["ensemble"]["members"]] == ["stopped"] * 2
    shown = str([rows(news), news["flow"], news["ledger"]])
    assert not any(word in shown for word in ("running", "retrying", "active", "in flight"))
    assert page.overview.tally.ensemble.counts["running"] == 1  # a lost run may be heard again


def test_a_step_that_ended_the_run_is_not_counted(tmp_path):
    write_run(tmp_path, [1.0, 0.5], status="failed")
    (tmp_path / "summary.json").write_text('{"status": "failed", "training_steps": 19}')
    news = read_page(tmp_path).news(0, LATER)
    assert news["headline"]["steps"] == RunTable([tmp_path]).read()["rows"][0]["steps"] == 19
    assert rows(news)["training"].startswith("19 steps")


def test_the_pause_before_a_resume_is_not_part_of_the_run(tmp_path):
    page = PageState(tmp_path)
    times = {"run/start": 0, "reduce/update": 5, "run/resume": 900, "run/end": 903}
    feed(page, *((name, {"t": t}) for name, t in times.items()))
    assert rows(page.news(0, LATER))["state"].endswith(", 8 s of events")


@pytest.mark.parametrize(
    ("folder", "advice"),
    [
        ("checkpoints/step-000010", "run --resume {0} --inline"),
        ("logs", "run {0}/config.yaml --out {0} --continue --inline"),
        ("job", "`billow submit` with --out {0} --continue."),
    ],
)
def test_a_lost_run_says_how_to_go_on(tmp_path, folder, advice):
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "manifest.json").write_text('{"inline": true}')
    (problem,) = PageState(tmp_path).news(0, LATER)["problems"]
    assert problem.text.endswith(advice.format(tmp_path))


def test_every_reader_starts_again_with_a_run_that_replaces_its_own(tmp_path):
    folder = write_run(tmp_path / "run", [1.0, 0.5])
    reader, metrics = OverviewReader(folder, charts=CHARTS_FORMAT), MetricsEndpoint(folder)
    reader.read()
    metrics.render()
    shutil.rmtree(folder)
    write_run(folder, [4.0, 3.0, 2.0])
    reader.save_charts()
    assert not (folder / "snapshots").exists()
    reader.read()
    assert reader.read_bytes() == run_file(folder).stat().st_size
    assert reader.overview.tally.held_out.values == (4, 3, 2)
    assert metrics.render() == MetricsEndpoint(folder).render()


def test_a_burst_of_outputs_is_no_speed():
    slope = Slope()
    times = [second + 1e-4 * i for second in range(30) for i in range(20)]
    rates = [rate for count, t in enumerate(times) if (rate := slope.at(t, count))]
    assert min(rates) == 20
    assert max(rates) < 40


@pytest.mark.parametrize(
    ("rate", "text"), [(0.123, "0.12"), (9.96, "10"), (99.4, "99"), (99.6, "100"), (1234, "1,234")]
)
def test_a_rate_has_no_exponent(rate, text):
    assert format_rate(rate) == text


@pytest.mark.parametrize(("error", "text"), [(0.026, "0.026"), (0.5, "0.50"), (123, "123.00")])
def test_the_headline_and_the_scores_give_the_same_ratio(tmp_path, error, text):
    page, baselines = PageState(tmp_path), {"persistence": 1.0}
    scores = {"step": 1, "metric": "e", "value": error, "baselines": baselines}
    feed(page, ("validation/baselines", scores))
    assert f"error is {text} times" in page.news(0, LATER)["headline"]["verdict"]
    assert f"error is {text} times" in verdict("e", error, baselines, None)
