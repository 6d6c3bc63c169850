"""A pytest plug-in with the markers that decide when a test runs, and CI's choice by them."""

import os
import random
import time
import zlib
from collections import Counter

import pytest

from tests.support.checkout import commit_number

MARKERS = {  # of several, the first applies
    "release": "needs a costly environment; CI never runs it",
    "slow": "CI chooses it in the core, and otherwise when its file has its turn",
    "medium": "too long for `make test`; CI always chooses it",
}
CORE = (
    "tests/chaos/test_kills.py",
    "tests/integration/aggregation/",
    "tests/integration/driver/",
    "tests/integration/ingest/",
    "tests/integration/solver/test_endings.py",
    "tests/integration/test_cluster.py",
    "tests/integration/training/",
    "tests/simulation/",
)
TURNS = 9  # successive commits in which each slow file runs once
DEADLINE = "BILLOW_CI_DEADLINE"  # in seconds since the epoch, after which CI starts no test
FIRST = ("tests/released/", "tests/docs/")  # which guard the promises to users


def pytest_addoption(parser):
    parser.addoption("--ci", action="store_true", help="leave out what CI leaves out")


def pytest_configure(config):
    for name, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")


def marker_of(item):
    return next((name for name in MARKERS if item.get_closest_marker(name)), None)


def file_of(item):
    return item.nodeid.partition("::")[0]


def runs_in_ci(file, marker, commits):
    """Return whether CI runs a file's tests with this marker, in a checkout of so many commits."""
    if marker == "release":
        return False
    if marker != "slow" or file.startswith(CORE):
        return True
    return zlib.crc32(file.encode()) % TURNS == commits % TURNS


def place_in_ci(file, commits):
    """Return a sort key, with which each commit leaves other files to a deadline."""
    return not file.startswith(FIRST), random.Random(f"{commits} {file}").random()


@pytest.hookimpl(trylast=True)  # after the selection by markers
def pytest_collection_modifyitems(config, items):
    if config.getoption("--ci"):
        commits = commit_number(config.rootpath)
        chosen = {item for item in items if runs_in_ci(file_of(item), marker_of(item), commits)}
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = [item for item in items if item in chosen]
        items.sort(key=lambda item: place_in_ci(file_of(item), commits))
    elif hasattr(config, "workerinput"):  # long files first, so the processes finish together
        long = Counter(file_of(item) for item in items if marker_of(item) in ("release", "slow"))
        items.sort(key=lambda item: -long[file_of(item)])


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item):
    if item.config.getoption("--ci") and time.time() > float(os.environ.get(DEADLINE, "inf")):
        pytest.skip("CI is out of time on this machine")
