"""A member's helper delivers every output in order, and then serves the next member."""

import os
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from workflow.data.types import StreamState
from workflow.errors import NodeLost
from workflow.ingest.ensemble import live_feed
from workflow.ingest.ensemble.idle_helpers import close_idle_helpers
from workflow.streams.sst import generations
from workflow.streams.status import OVER
from workflow.system.processes import python_environment

MEMBER = """
import billow, numpy
for path, cells, outputs in ("small.sst", 8, 70), ("large.sst", 2**18, 5):
    with billow.Writer(path) as writer:
        for step in range(outputs):
            writer.write(step, {"u": numpy.full(cells, step, "f8")})
"""


@pytest.fixture
def helpers(monkeypatch):
    started, start = [], live_feed.HelperProcess

    def recording(*arguments, **options):
        started.append(start(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(live_feed, "HelperProcess", recording)
    return started


@pytest.mark.medium
def test_one_helper_reads_small_and_large_members(tmp_path, helpers):
    with subprocess.Popen([sys.executable, "-c", MEMBER], cwd=tmp_path, env=python_environment()):
        for name, count in ("small.sst", 70), ("large.sst", 5):
            outputs = []
            with closing(live_feed.LiveFeed(tmp_path / name, name=name, deadline_s=60)) as feed:
                while feed.state() not in OVER:
                    outputs += filter(None, [feed.poll()])
            assert feed.state() is StreamState.ENDED
            variables = [array for output in outputs for array in output.content.variables.values()]
            assert [set(array.blocks[0][1]) for array in variables] == [{i} for i in range(count)]
    close_idle_helpers()
    assert [helper.has_exited() for helper in helpers] == [True]


@pytest.fixture
def starting(tmp_path, helpers, monkeypatch):
    """A feed whose helper hangs during its imports, and whose stream's deadline has passed."""
    (tmp_path / "numpy.py").write_text("import time; time.sleep(60)")
    environment = python_environment()
    environment["PYTHONPATH"] = f"{tmp_path}{os.pathsep}{environment.get('PYTHONPATH', '')}"
    monkeypatch.setattr(generations, "python_environment", lambda: environment)
    monkeypatch.setattr(live_feed, "GRACE_S", 0)
    with closing(live_feed.LiveFeed(tmp_path / "a.sst", name="a", deadline_s=0)) as feed:
        yield feed
    assert helpers[0].has_exited()


def test_a_starting_helper_blocks_nobody_and_has_its_own_timeout(starting, monkeypatch):
    assert starting.poll() is None
    assert starting.state() is StreamState.RUNNING
    monkeypatch.setattr(live_feed, "START_S", 0)
    with pytest.raises(NodeLost, match="did not start"):
        starting.poll()


def test_a_helper_that_dies_while_starting_is_reported(starting, helpers):
    os.kill(helpers[0].pid, signal.SIGKILL)
    assert helpers[0].wait(30)
    with pytest.raises(NodeLost, match="killed by signal 9"):
        starting.poll()
