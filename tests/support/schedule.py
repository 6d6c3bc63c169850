"""A pytest plug-in that starts the longest files first, so that the processes finish together.

`python -m tests.support.schedule` renews `durations.json` from the reports in `build/reports/`.
"""

import json
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

import pytest

ROOT = Path(__file__).parents[2]
DURATIONS = ROOT / "tests" / "durations.json"
LISTED_S = 15  # shorter files keep their order, after the others


def kind_of(item):
    return "slow" if item.get_closest_marker("slow") else "fast"


@pytest.hookimpl(trylast=True)  # after the selection by markers
def pytest_collection_modifyitems(config, items):
    if not hasattr(config, "workerinput"):  # a single process gains nothing
        return
    durations = json.loads(DURATIONS.read_text())
    seconds = {}
    for item in items:
        recorded = durations[kind_of(item)].get(item.nodeid.partition("::")[0], 0)
        seconds[item.path] = max(recorded, seconds.get(item.path, 0))
    items.sort(key=lambda item: -seconds[item.path])


def seconds_by_file(report):
    """Add up the times in a JUnit report, and return those of the long files, longest first."""
    seconds = Counter()
    for case in ElementTree.parse(report).iter("testcase"):
        seconds[case.get("file")] += float(case.get("time"))
    return {file: round(total) for file, total in seconds.most_common() if total >= LISTED_S}


if __name__ == "__main__":
    reports = ROOT / "build" / "reports"
    durations = {kind: seconds_by_file(reports / f"{kind}.xml") for kind in ("fast", "slow")}
    DURATIONS.write_text(json.dumps(durations, indent=1) + "\n")
