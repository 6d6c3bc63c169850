"""The page and the HTML report list what went wrong, and show no credentials."""

from html import escape

from tests.support.pages import write_run
from workflow.monitor.report_html import render_report
from workflow.monitor.run_data import load_run
from workflow.page.config_keys import read_keys
from workflow.page.reader import read_page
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
    texts = ["Ensemble member 1 (a=2) failed.", "shard-0 lost at step 20.", "<b> is masked."]
    assert [text for _, text in page.news(0, 0.0)["problems"]] == texts
    assert page.charts["learning/total"].interruptions == [(20, "resumed"), (20, "shard-0 lost")]
    top = render_report(load_run(tmp_path)).partition("<h2>Overview")[0]
    assert all(escape(text) in top for text in texts)


def test_the_config_is_shown_without_credentials(tmp_path):
    config = write_run(tmp_path, [1.0]) / "config.yaml"
    config.write_text("loggers:\n- api_key: hunter2\n  uri: https://me:hunter2@tracker\n")
    page, report = read_page(tmp_path).news(0, 0.0), render_report(load_run(tmp_path))
    for shown in map(str, (page, report, read_keys(config))):
        assert "https://***@tracker" in shown
        assert "hunter2" not in shown
