"""The page knows its job, its sweep and its proxy, and has other axes than steps."""

import http.client
import json
import os
import time
from contextlib import closing
from urllib.parse import urlsplit

import pytest

import billow
from tests.support.pages import page, write_run
from workflow.commands.jobs import query_pace, queue_watch, slurm
from workflow.errors import ConfigError
from workflow.monitor import run_data
from workflow.monitor.page import comparison
from workflow.state.journal import encode, run_file


def get(url, host=None):
    parts = urlsplit(url)
    with closing(http.client.HTTPConnection(parts.netloc)) as connection:
        connection.request(
            "GET", f"{parts.path}?{parts.query}", headers={"Host": host or parts.netloc}
        )
        response = connection.getresponse()
        return response.status, response.getheader("Location") or response.read().decode()


def until(url, condition):
    for _ in range(500):
        answer = json.loads(get(url)[1])
        if condition(answer):
            return answer
        time.sleep(0.01)
    raise AssertionError(answer)


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Sets Slurm's answer for a run that was submitted long ago."""
    for name in ("job", "journal"):
        (tmp_path / name).mkdir()
    manifest = tmp_path / "job/manifest.json"
    manifest.write_text('{"version": 1, "scheduler": "slurm", "id": "42"}')
    for path in (manifest, tmp_path):
        os.utime(path, (1, 1))
    monkeypatch.setattr(query_pace, "EVERY_S", 0)
    script = tmp_path / "job/job.sbatch"
    return lambda row: monkeypatch.setattr(slurm, "command", lambda *_: f"42|{row}|9:00|{script}")


def test_a_job_is_followed_from_the_queue_through_a_requeue(tmp_path, job):
    def why(state):
        return until(f"{url}news", lambda news: news["state"] == state)["why"]

    job("PENDING|(Priority)")
    with page(tmp_path, with_job=queue_watch.QueueWatch()) as url:
        assert why("queued") == "job 42 is PENDING (Priority)"
        job("RUNNING|n1")
        assert why("running").startswith("starting; job 42 is RUNNING on n1")
        write_run(tmp_path, [1.0], status="stopped")
        job("PENDING|(BeginTime)")
        assert "BeginTime" in why("requeued")
        job("RUNNING|n2")
        assert "on n2" in why("running")
        (tmp_path / "summary.json").write_text('{"status": "stopped", "signal": null}')
        assert why("ended")  # at a limit, as the final block says


@pytest.mark.parametrize(("row", "state"), [("FAILED|", "failed"), ("CANCELLED|", "stopped")])
def test_a_job_that_ends_before_its_run_points_to_its_log(tmp_path, job, row, state):
    job(row)
    with page(tmp_path, with_job=queue_watch.QueueWatch()) as url:
        assert "logs" in until(f"{url}news", lambda news: news["state"] == state)["why"]


def test_without_slurm_a_copied_run_keeps_its_own_state(tmp_path, job, monkeypatch):
    def fail(*words):
        raise ConfigError("Cannot run squeue")

    monkeypatch.setattr(slurm, "command", fail)
    with page(
        write_run(tmp_path, [1.0], status="failed"), with_job=queue_watch.QueueWatch()
    ) as url:
        assert until(f"{url}news", lambda news: news["state"] == "failed")["over"]


def test_a_sweep_appends_later_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(comparison, "SEARCH_S", 0)
    with page(write_run(tmp_path / "b", [1.0]), sweeps=[tmp_path]) as url:
        assert json.loads(get(f"{url}runs")[1])["sweep"]
        write_run(tmp_path / "a", [2.0])
        rows = until(f"{url}runs", lambda table: table["rows"])["rows"]
    assert [(row["name"], row["last"]) for row in rows] == [("b", 1), ("a", 2)]


@pytest.mark.parametrize("prefix", ["", "/user/a/proxy/8800"])
def test_only_the_token_opens_a_page(tmp_path, prefix):
    with page(write_run(tmp_path, [1.0])) as url:
        server, token, _ = url.rsplit("/", 2)
        base = server + prefix
        assert "billow watch" in get(f"{base}/{token}/news", host="hub.example")[1]
        assert get(f"{base}/{token}") == (302, f"{token}/")
        for path in ("/", "/news", f"/{token[:-1]}/news", f"/x{token}/news", "/metrics"):
            assert get(base + path)[0] == 403


def as_journal(events):
    return b"".join(encode(event | {"source": "run"}) for event in events)


def resumed_run(folder):
    """Two seconds and three micro-batches per step, with an hour's pause after four of six."""
    events = []
    for start_t, steps in ((100, range(6)), (3700, range(4, 8))):
        if steps.start:
            since = len(as_journal(events[:9]))
            resume = {"event": "run/resume", "step": 4, "since": since, "after": 0, "stream": "s"}
            events.append({"t": start_t, **resume})
        events.append({"t": start_t, "event": "run/start"})
        for n, step in enumerate(steps, 1):
            at = {"t": start_t + 2 * n, "step": step}
            events.append({**at, "event": "learner/loss", "value": start_t})
            events.append({**at, "event": "reduce/update", "used": [*"abc"], "why": "learner/loss"})
    gpu = {"version": 1, "learner": "learner-0", "memory_bytes": 5e9, "use_percent": 87}
    events.append({"t": 3710, "event": "learner/gpu", **gpu})
    (folder / "journal").mkdir()
    run_file(folder).write_bytes(as_journal(events))
    (folder / "config.yaml").write_text("replay: {batch_size: 5}")
    return folder


@pytest.mark.parametrize(("axis", "per_step"), [("step", 1), ("elapsed", 2), ("samples", 15)])
def test_curves_have_other_axes_without_the_pause_of_a_resume(tmp_path, axis, per_step):
    with page(resumed_run(tmp_path)) as url:
        until(f"{url}news", lambda news: not news["reading"])
        query = f"?name=learning/total&x={axis}"
        chart = json.loads(get(f"{url}chart{query}")[1])
        zoomed = get(f"{url}csv{query}&from={3 * per_step}&to={4 * per_step}")[1].splitlines()
    assert chart["curves"][0]["x"] == [per_step * step for step in range(8)]
    assert chart["interruptions"] == [[4 * per_step, "resumed"]]
    assert axis in zoomed[0]
    assert [float(line.split(",")[1]) / per_step for line in zoomed[1:]] == [3, 4]


def test_a_gpu_event_of_version_1_gives_two_charts(tmp_path):
    with page(resumed_run(tmp_path)) as url:
        for name, value in (("use", 87), ("memory", 5000)):
            chart = until(f"{url}chart?name=learners/gpu_{name}", lambda chart: chart["curves"])
            assert chart["curves"][0]["y"] == [value]


def test_one_table_of_a_long_run_is_read_alone(tmp_path, monkeypatch):
    whole = billow.load_run(resumed_run(tmp_path))
    monkeypatch.setattr(run_data, "EAGER_BYTES", 0)
    run = billow.load_run(tmp_path)
    with run_file(tmp_path).open("ab") as journal:
        journal.write(encode({"t": 4000, "source": "run", "event": "learner/loss", "step": 8}))
    with monkeypatch.context() as patch:
        patch.setattr(run_data, "EventBatches", None)
        assert run.learner.loss.frame().equals(whole.learner.loss.frame())
        assert run.learner.loss.value.tolist() == [100] * 4 + [3700] * 4
        assert not hasattr(run, "vote")
    assert [*run.tables] == [*whole.tables]
