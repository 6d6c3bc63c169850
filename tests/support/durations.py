"""The recorded durations, and a pytest plug-in whose `--record` renews those of the tests it runs.

The tests of one kind in one file form a suite. A suite is timed and selected as a whole, because
its tests share fixtures. Tests that are marked `covers(path)` form one suite for each path.
"""

import json
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
FILE = "tests/durations.json"
MARKERS = ("serial", "always", "slow", "medium")  # the first that a test has is its kind


class Suite(NamedTuple):
    file: str
    kind: str  # one of MARKERS, or "fast"
    covers: str = ""  # the path in the marker `covers`

    @property
    def label(self):
        """What distinguishes it from the other suites of its file."""
        return f"{self.kind} {self.covers}".strip()


def suite_of(item):
    kind = next(filter(item.get_closest_marker, MARKERS), "fast")
    covers = item.get_closest_marker("covers")
    return Suite(item.nodeid.partition("::")[0], kind, covers.args[0] if covers else "")


def recorded(root=ROOT):
    """Return the seconds of each step of `.ci/run` besides the tests, and those of each suite."""
    stored = json.loads((root / FILE).read_text())
    suites = {
        Suite(file, *label.split()): seconds
        for file, labels in stored["files"].items()
        for label, seconds in labels.items()
    }
    return stored["steps"], suites


def save(root, steps, suites):
    """Write the durations, with one line for each test file that still exists."""
    files = {}
    for suite, seconds in sorted(suites.items()):
        if (root / suite.file).exists():
            files.setdefault(suite.file, {})[suite.label] = round(seconds, 1)
    lines = ",\n".join(f'  "{file}": {json.dumps(kinds)}' for file, kinds in files.items())
    (root / FILE).write_text(
        f'{{\n "steps": {json.dumps(steps)},\n "files": {{\n{lines}\n }}\n}}\n'
    )


class Recorder:
    """Adds up the times of the tests, in the process that receives all reports."""

    def __init__(self):
        self.seconds = Counter()
        self.passed = Counter()
        self.sizes = {}  # the number of tests of each suite, by file and label

    def pytest_runtest_logreport(self, report):
        properties = dict(report.user_properties)
        if "suite" not in properties:  # a test process has crashed
            return
        suite = Suite(*properties["suite"])
        self.sizes[suite.file] = properties["sizes"]
        self.seconds[suite] += report.duration
        self.passed[suite] += report.when == "call" and report.passed

    def pytest_sessionfinish(self, session):
        steps, suites = recorded(session.config.rootpath)
        for suite, seconds in self.seconds.items():
            # Tests that were deselected, were skipped or failed might have taken longer.
            is_complete = self.passed[suite] == self.sizes[suite.file][suite.label]
            suites[suite] = seconds if is_complete else max(seconds, suites.get(suite, 0))
        for suite in list(suites):
            if suite.file in self.sizes and suite.label not in self.sizes[suite.file]:
                del suites[suite]
        save(session.config.rootpath, steps, suites)


def pytest_addoption(parser):
    parser.addoption("--record", action="store_true", help=f"renew the times in {FILE}")


def pytest_configure(config):
    if not config.getoption("--record") or hasattr(config, "workerinput"):
        return
    if config.getoption("lf", False) or any("::" in argument for argument in config.args):
        raise pytest.UsageError("--record needs whole files, not single tests.")
    config.pluginmanager.register(Recorder())


@pytest.hookimpl(tryfirst=True)  # before any test is deselected
def pytest_collection_modifyitems(config, items):
    if not config.getoption("--record"):
        return
    sizes = {}
    for suite, count in Counter(map(suite_of, items)).items():
        sizes.setdefault(suite.file, {})[suite.label] = count
    for item in items:
        suite = suite_of(item)
        item.user_properties += [("suite", tuple(suite)), ("sizes", sizes[suite.file])]
