"""The page, live or saved, lists what went wrong and shows no credentials."""

import json
import time

import pytest

from tests.support.pages import saved_data, write_run
from workflow.monitor.diagnosis.report import Diagnosis, Incident
from workflow.monitor.page.config_keys import read_keys
from workflow.monitor.page.reader import read_page
from workflow.monitor.page.saved_page import render_page
from workflow.state.journal import Journal


def test_failed_members_kills_and_warnings_are_listed(tmp_path):
    write_run(tmp_path, [1.0, 0.5])
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        journal.write("log/warning", process="driver", why="<b> is masked.")
        journal.write("shard/lost", node="shard-0")
        for member, state in enumerate(["done", "failed", "retrying"]):
            journal.write("ensemble/member", member=member, state=state, parameters={"a": 2})
        journal.write("run/resume", step=20, since=journal.size(), after=0)
    page = read_page(tmp_path)
    texts = [
        "Ensemble member 1 (a=2) failed. Not recovered: it has no attempt left.",
        "Ensemble member 2 (a=2) failed. Not recovered before the run ended.",
        "shard-0 was lost at step 20. Not replaced: the run was ending.",
        "<b> is masked.",
    ]
    assert [text for _, text in page.news(0, 0.0)["problems"]] == texts
    assert page.charts["learning/total"].interruptions == [(20, "resumed"), (20, "shard-0 lost")]
    assert [text for _, text in saved_data(render_page(tmp_path))["news"]["problems"]] == texts


def test_the_config_is_shown_without_credentials(tmp_path):
    config = write_run(tmp_path, [1.0]) / "config.yaml"
    config.write_text("loggers:\n- api_key: hunter2\n  uri: https://me:hunter2@tracker\n")
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        why = "no answer from --token hunter2"
        journal.write("learner/lost", learner="learner-0", why=why)
        journal.write("frame/dropped", by="Fetch", why=why)
        journal.write("producer/lost", why=why)
        journal.write("ensemble/member", member=0, state="failed", parameters={"token": 7531})
    (tmp_path / "summary.json").write_text(json.dumps({"status": "failed", "reason": why}))
    page, report = read_page(tmp_path).news(0, 0.0), render_page(tmp_path)
    assert "token=***" in str(page["ensemble"])
    for shown in map(str, (page, report, read_keys(config))):
        assert "https://***@tracker" in shown
        assert "hunter2" not in shown


@pytest.mark.parametrize(
    ("later", "end", "outcome"),
    [
        ([], None, "Not replaced so far"),
        (["learner/join"], None, "Recovering"),
        (["learner/join", "reduce/update"], None, "Recovered"),
        (["reduce/update"], "ended", "went on without it"),
        ([], "failed", "Not recovered"),
    ],
)
def test_a_kill_is_one_entry_that_says_how_it_ended(tmp_path, later, end, outcome):
    write_run(tmp_path, [1.0], status=None)
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        journal.write("learner/lost", learner="learner-1", step=10, why="learner-1: it died")
        journal.write("log/warning", process="driver", why="learner-1 was lost: it died")
        for event in later:
            journal.write(event, learner="learner-1", step=10)
        if end:
            journal.write("run/end", value=end, why="Last failure: it died")
    now = time.time()
    facts = {"host": None, "nodes": [], "start": now, "detected": now, "end": now, "step": 10}
    found = {"learner-1": "crash", "n2": "delay"}
    (tmp_path / "telemetry").mkdir()
    incidents = [Incident(culprit=who, type=what, **facts) for who, what in found.items()]
    Diagnosis(incidents=incidents).save(tmp_path)
    kill, other = read_page(tmp_path).news(0, now)["problems"]
    assert outcome in kill.text
    assert "it died" in kill.text
    assert "delay on n2" in other.text
