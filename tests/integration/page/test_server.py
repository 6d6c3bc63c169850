"""The page of real runs: every route, a journal that grows, a killed run."""

import json
import os
import signal
import subprocess
import sys
import time
from http.client import HTTPConnection
from urllib.parse import urlencode, urlsplit

import psutil
import pytest

from tests.support.pages import page
from tests.support.runs import run_in
from workflow.commands.cli.app import main
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.page import server_main
from workflow.monitor.page.reader import CHARTS_FORMAT
from workflow.monitor.page.server import FILES, listen
from workflow.state.journal import Journal

FEW = "source.producer.last_step=14"  # three iterations
MARKUP = "<img src=x onerror=alert(1)>"


def get(url, path="", headers=None, **query):
    """Status, headers and body of an answer."""
    parts = urlsplit(url)
    connection = HTTPConnection("127.0.0.1", parts.port, timeout=30)
    try:
        asked = parts.path + path + ("?" + urlencode(query) if query else "")
        connection.request("GET", asked, headers=headers or {})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()
    finally:
        connection.close()


def told(url, path, **query):
    status, _, body = get(url, path, **query)
    assert status == 200, body
    return json.loads(body)


def news_when(url, wanted, **query):
    """The news as soon as they are as wanted; the test's time limit ends a vain wait."""
    while not wanted(news := told(url, "news", **query)):
        time.sleep(0.05)
    return news


def read(news):
    return news["events"] > 0 and not news["reading"]


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A real run that is over."""
    return run_in(tmp_path_factory.mktemp("page"), inline=True)


@pytest.mark.medium
def test_every_route_of_a_finished_run_answers_with_its_journal(finished):
    run = finished
    with page(run.folder) as url:
        news = news_when(url, read)
        assert (news["state"], news["name"], news["ledger"]["closed"]) == ("ended", "small", True)
        assert (
            sum(count for _, count in news["ledger"]["parts"]) == run.summary["ledger"]["produced"]
        )
        assert b'state="ended"} 1' in get(url, "metrics")[2]
        charts = {name: told(url, "chart", name=name, width=100) for name in news["charts"]}
        drawn = {name.split("/")[0] for name, chart in charts.items() if chart["curves"]}
        assert drawn == {
            "learning",
            "forgetting",
            "stream",
            "replay",
            "learners",
            "reducer",
            "run",
            "events",
            "physics",
        }
        shown = {name for name, chart in charts.items() if "picture" in chart}
        images = ("density", "field", "truth", "model", "vortex_truth", "vortex_model")
        assert shown == {f"physics/{name}" for name in images}
        kept = sum(sum(curve["y"]) for curve in charts["replay/ages"]["curves"])
        assert 0 < kept <= run.summary["samples"]
        for name, chart in charts.items():
            rows = get(url, "csv", name=name)[2].decode().splitlines()
            points = sum(len(curve["x"]) for curve in chart["curves"])
            assert len(rows) > points if "picture" in chart else len(rows) >= 1 + points, name
        held_out = charts["learning/total"]["curves"][-1]
        measured = run.events("learner/heldout_loss")
        assert held_out["y"] == pytest.approx([event["value"] for event in measured], rel=1e-5)
        assert held_out["x"] == [event["step"] for event in measured]
        for path in FILES:
            status, headers, body = get(url, path[1:])
            assert (status, bool(body)) == (200, True)
            assert "default-src 'none'" in headers["Content-Security-Policy"]


def test_what_is_asked_for_wrongly_is_refused_and_nothing_else_is_served(tmp_path):
    (tmp_path / "secret").write_text("x")
    with page(tmp_path) as url:
        for path in ("secret", "../secret", "%2e%2e/secret", "page.html", "server.py", "chart"):
            assert get(url, path)[0] == 404, path
        assert get(url, "chart", name="no such")[0] == 404
        for query in ({"width": 0}, {"width": "x"}, {"from": "nan"}, {"mean": 0}, {"width": 10**9}):
            assert get(url, "chart", name="learning/total", **query)[0] == 400, query


def test_a_page_that_is_shared_without_a_token_answers_only_this_machine(tmp_path, capsys):
    with page(tmp_path, protected=False) as url:
        assert get(f"http://127.0.0.1:{urlsplit(url).port}/", "metrics")[0] == 200
        assert get(url, headers={"Host": "evil.example"})[0] == 403  # a name bound to 127.0.0.1
    (tmp_path / "journal").mkdir()
    assert main(["watch", str(tmp_path), "--page", "--no-token", "--host", "0.0.0.0"]) == 2
    assert "--no-token is only for" in capsys.readouterr().err


def test_beyond_this_machine_nothing_is_told_without_the_token(tmp_path):
    with page(tmp_path, host="0.0.0.0") as url:
        bare = f"http://127.0.0.1:{urlsplit(url).port}/"
        for path in ("", "news", "page.js", "wrong/news", "%C3%BC/news"):
            assert get(bare, path)[0] == 403, path
        assert get(url, headers={"Host": "node7:80"})[0] == 200
        assert get(url, "news")[0] == 200


@pytest.mark.medium
def test_a_living_run_is_running_also_for_who_asks_first_or_once_a_minute(tmp_path, monkeypatch):
    """A browser in the background asks so seldom that nothing is read in between."""
    monkeypatch.setattr("workflow.monitor.page.reader.IDLE_S", 0.1)
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.heartbeat()
        os.utime(tmp_path, (1e9, 1e9))
        assert told(url, "news")["state"] == "running"
        time.sleep(2.0)
        stale = journal.path.read_bytes().replace(b'{"t":1', b'{"t":0.1')  # as if long ago
        journal.path.write_bytes(stale)
        journal.heartbeat()
        assert told(url, "news")["state"] == "running"


def test_a_tunnel_may_have_another_port_here(tmp_path):
    with page(tmp_path) as url:
        assert get(url, headers={"Host": "localhost:8800"})[0] == 200


def test_what_a_summary_of_odd_numbers_says_is_an_answer(tmp_path):
    (tmp_path / "journal").mkdir()
    text = '{"status": "ended", "ledger": {"produced": 1e999, "trained": 3}, "loss_first": 0}'
    (tmp_path / "summary.json").write_text(text)
    with page(tmp_path) as url:
        assert told(url, "news")["ledger"]["made"] == 0


@pytest.mark.medium
def test_a_growing_journal_is_told_from_where_one_stands(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.heartbeat()
        journal.write("learner/join", learner=MARKUP)
        first = news_when(url, lambda news: news["events"] == 2)
        assert first["state"] == "running"
        assert [MARKUP in note["text"] for note in first["notes"]] == [True]
        journal.write("checkpoint/written", value="step-000001", step=1)
        for step in range(20_000):
            journal.write("learner/heldout_loss", step=step, value=-7.0 if step == 777 else 1.0)
        then = news_when(url, lambda news: news["events"] == 20_003, since=2)
        assert ["checkpoint/written" in note["text"] for note in then["notes"]] == [True]
        changed = {name for name, at in then["charts"].items() if at > 2}
        assert changed == {"learning/total", "events/times"}
        (curve,) = told(url, "chart", name="learning/total", width=100)["curves"]
        assert len(curve["x"]) <= 200
        assert min(curve["y"]) == -7.0


def test_a_run_that_is_resumed_while_one_looks_has_no_seam(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        for step in range(5):
            journal.write("learner/heldout_loss", step=step, value=1.0)
        since = journal.size()
        for step in range(5, 9):
            journal.write("learner/heldout_loss", step=step, value=2.0)
        before = news_when(url, lambda news: news["events"] == 9)
        journal.write("run/resume", since=since, after=0, stream="khi")
        journal.write("learner/heldout_loss", step=5, value=3.0)
        after = news_when(url, lambda news: news["life"] != before["life"] and read(news))
        assert after["events"] == 7
        (curve,) = told(url, "chart", name="learning/total")["curves"]
        assert (curve["x"], curve["y"]) == ([0, 1, 2, 3, 4, 5], [1.0] * 5 + [3.0])


def test_the_losses_of_other_runs_stand_beside_those_of_a_run(tmp_path):
    for name, value in (("one", 1.0), ("two", 2.0)):
        with Journal(tmp_path / name / "journal" / "run.jsonl", "run") as journal:
            journal.write("learner/heldout_loss", step=0, value=value)
            journal.write("reduce/update", step=0, heard=["a"], missing=[])
    with page(tmp_path / "one", others=[tmp_path / "two"]) as url:
        while told(url, "runs")["reading"]:
            time.sleep(0.05)
        curves = told(url, "chart", name="learning/total")["curves"]
        assert {curve["name"]: curve["y"] for curve in curves} == {
            "one: held out": [1.0],
            "two: held out": [2.0],
        }
        rows = get(url, "csv", name="learning/total", runs="1,0")[2].decode().splitlines()
        assert rows[1:] == ["two: held out,0.0,2.0", "one: held out,0.0,1.0"]
        assert told(url, "news", run=1)["name"] == "two"
        assert get(url, "news", run=2)[0] == 400
        assert len(told(url, "chart", name="reducer/heard")["curves"]) == 2


def test_a_killed_run_is_lost_as_soon_as_its_process_is_gone(tmp_path):
    live = (
        "import sys, time; from pathlib import Path; from workflow.state.journal import Journal\n"
        "Journal(Path(sys.argv[1]), 'run').heartbeat(); time.sleep(600)"
    )
    place = tmp_path / "journal" / "run.jsonl"
    with page(tmp_path) as url, subprocess.Popen([sys.executable, "-c", live, str(place)]) as run:
        news_when(url, lambda news: news["events"] == 1 and news["state"] == "running")
        run.kill()
        run.wait()
        state = told(url, "news")
        assert (state["state"], str(run.pid) in state["why"]) == ("lost", True)


@pytest.mark.slow
def test_the_page_of_a_run_outlasts_it_without_holding_it_up(tmp_path, small_yaml):
    (tmp_path / "small.yaml").write_text(small_yaml)
    command = [
        sys.executable,
        "-m",
        "workflow.commands.cli",
        "run",
        "small.yaml",
        "--inline",
        "--out",
        "run",
    ]
    env = {**os.environ, "PYTHONPATH": os.getcwd()}
    with subprocess.Popen(
        [*command, "--page"], cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True
    ) as run:
        assert run.stdout is not None
        address = next(line for line in run.stdout if line.startswith("page: ")).split()[1]
        assert (tmp_path / "run" / server_main.URL).read_text() == address + "\n"
        run.stdout.read()
    assert run.returncode == 0
    time.sleep(2.5)  # the server looks for its run once a second
    assert news_when(address, read)["state"] == "ended"
    for process in psutil.process_iter(["cmdline"]):
        if str(tmp_path / "run") in (process.info["cmdline"] or ()):
            process.kill()


@pytest.mark.medium
def test_the_page_of_an_ended_run_closes_after_its_time(tmp_path, monkeypatch):
    monkeypatch.setattr(server_main, "AFTER_RUN_S", 1.0)
    listening, token, url = listen()
    (tmp_path / server_main.URL).write_text(url + "\n")
    server_main.serve(listening, tmp_path, run=-1, token=token)
    assert not (tmp_path / server_main.URL).exists()
    with pytest.raises(ConnectionRefusedError):
        get(url)


@pytest.mark.medium
def test_the_page_beside_a_run_answers_while_it_goes_on(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        journal.heartbeat()
        process, url = server_main.start(tmp_path)
        with process:
            assert news_when(url, read)["state"] == "running"
            process.send_signal(signal.SIGTERM)


def test_without_a_terminal_no_port_is_opened_unasked(tmp_path, small_yaml, capsys):
    (tmp_path / "small.yaml").write_text(small_yaml)
    out = tmp_path / "run"
    assert main(["run", str(tmp_path / "small.yaml"), FEW, "--inline", "--out", str(out)]) == 0
    assert "page:" not in capsys.readouterr().out
    assert not (out / server_main.URL).exists()


def test_watching_a_page_on_a_port_that_is_taken_is_refused_in_words(tmp_path, capsys):
    (tmp_path / "journal").mkdir()
    with page(tmp_path) as url:
        port = str(urlsplit(url).port)
        assert main(["watch", str(tmp_path), "--page", "--port", port]) == 2
    assert "Cannot listen on --host 127.0.0.1 --port" in capsys.readouterr().err


@pytest.mark.medium
def test_a_long_run_without_a_page_has_one_read_along_for_whoever_opens_it_later(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        for step in range(70):
            journal.write("learner/heldout_loss", step=step, value=1.0, note="x" * 2**19)
    live = (
        "import sys, pathlib; from workflow.monitor.page import server_main; "
        "server_main.start_cache_updater(pathlib.Path(sys.argv[1]))"
    )
    subprocess.run([sys.executable, "-c", live, str(tmp_path)], check=True)
    size = (tmp_path / "journal" / "run.jsonl").stat().st_size
    while not (tmp_path / f"snapshots/charts-{size}").exists():  # saved when the run is gone
        time.sleep(0.1)
    reader = OverviewReader(tmp_path, charts=CHARTS_FORMAT)
    assert list(reader.each()) == []
    assert reader.charts.events == 70
