"""The table of events agrees with the source and the manual. `run_in` holds each run against it."""

import re
from pathlib import Path

import pytest

from tests.support.runs import unlisted_events
from workflow.state import events
from workflow.state.journal import Journal

ROOT = Path(__file__).parents[2]
COMPOSED = re.compile(r"logger/.*|.*/(join|lost|late)")  # names that the source builds from parts


@pytest.mark.medium
def test_the_source_and_the_table_name_the_same_events():
    packages = ("workflow", "learners", "producers")
    files = {file for package in packages for file in ROOT.glob(f"{package}/**/*.py")}
    source = "".join(file.read_text() for file in files - {ROOT / "workflow/state/events.py"})
    written = set(re.findall(r'(?:journal\.write[(,]|EVENT =)\s*"([\w/]+)"', source))
    assert "run/start" in written
    assert written <= events.EVENTS.keys()
    literal = (name for name in events.EVENTS if not COMPOSED.fullmatch(name))
    assert [name for name in literal if f'"{name}"' not in source] == []


def test_an_event_that_the_table_lacks_is_found(tmp_path):
    with Journal(tmp_path / "journal/run.jsonl", "run") as journal:
        journal.write("run/start")
        journal.write("run/invented")
    assert unlisted_events(tmp_path) == {"run/invented"}


def test_the_manual_has_the_table():
    assert (ROOT / "docs/development/events.md").read_text() == events.render(), (
        "Run its first line"
    )
