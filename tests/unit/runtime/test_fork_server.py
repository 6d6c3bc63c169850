"""A forked worker behaves like the process that the raylet started."""

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager

import psutil
import pytest

from workflow.runtime.ray_private import fork_server
from workflow.runtime.ray_private.launcher import AGENT, MEMBER, WORKER
from workflow.runtime.ray_private.launcher import __file__ as LAUNCHER
from workflow.system.processes import python_environment

pytestmark = pytest.mark.no_forks

SCRIPT = """
import json, os, sys
forked = "numpy.random" in sys.modules
import numpy, mine
facts = [sys.argv[1:], os.getcwd(), os.environ["OWN"]]
report = dict(forked=forked, pid=os.getpid(), drawn=numpy.random.rand(), facts=facts)
print(json.dumps(report), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setattr(fork_server, "_servers", {})  # those of `ray_session` would be preferred
    (tmp_path / "mine.py").touch()

    @contextmanager
    def start(name=WORKER, text=SCRIPT, **variables):
        script = tmp_path / name
        script.parent.mkdir(parents=True, exist_ok=True)
        script.write_text(text)
        command = [
            sys.executable,
            "-I",
            "-S",
            LAUNCHER,
            sys.executable,
            script,
            "--x=1",
        ]
        own = {"OWN": "é", "PYTHONPATH": str(tmp_path), **fork_server.variables(), **variables}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | own, **pipes) as launcher:
            report = json.loads(launcher.stdout.readline())
            assert report["facts"] == [["--x=1"], str(tmp_path), "é"]
            yield launcher, report

    with fork_server.running(["numpy.random"], python_environment()):
        yield start


def test_forks_draw_their_own_numbers_and_share_the_fate_of_their_launchers(worker):
    with worker() as (first, one), worker() as (second, two):
        assert (one["forked"], two["forked"]) == (True, True)
        assert one["drawn"] != two["drawn"]
        psutil.Process(one["pid"]).kill()
        first.wait(30)
        fork = psutil.Process(two["pid"])
        fork.suspend()
        second.kill()
        fork.wait(30)


@pytest.mark.parametrize("variables", [{"OMP_NUM_THREADS": "7"}, {"GLIBC_TUNABLES": "other"}])
def test_a_variable_that_is_read_on_import_gives_an_ordinary_process(worker, variables):
    with worker(**variables) as (_, report):
        assert not report["forked"]


def test_workers_continue_and_start_without_the_server(worker):
    with worker() as (launcher, report):
        server = psutil.Process(report["pid"]).parent()
        server.kill()
        server.wait(30)
        with worker() as (_, later):
            assert not later["forked"]
        assert launcher.poll() is None


def test_an_agent_that_waits_on_its_input_dies_with_its_launcher(worker):
    lingering = SCRIPT + "import time; time.sleep(60)"  # as Ray's does, once the head is gone
    with worker(AGENT, lingering) as (launcher, report):
        assert report["forked"]
        fork = psutil.Process(report["pid"])
        while fork.status() != psutil.STATUS_SLEEPING:
            time.sleep(0.01)
        launcher.kill()
        fork.wait(20)


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("pass", 0),
        ("sys.exit(7)", 7),
        ("1 / 0", 1),
        ("os.kill(os.getpid(), 9)", -9),
        ("os.kill(os.getpid(), 15)", -15),
    ],
)
def test_a_forked_member_passes_on_its_exit_code(worker, ending, code):
    with worker(MEMBER, SCRIPT + ending) as (launcher, report):
        assert report["forked"]
        launcher.stdin.close()
        assert launcher.wait(10) == code
