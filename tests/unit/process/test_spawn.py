"""The start of a child process, and its end with the parent."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE

import pytest

from workflow.system.process.parent_death import Lifeline
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON

pytestmark = pytest.mark.no_forks

ECHO = """
import sys
from workflow.system.process.parent_death import exit_with_parent
input()
exit_with_parent()
for line in sys.stdin:
    print(line, end="", flush=True)
"""


def start_echo(lifeline):
    return spawn([*PYTHON, "-c", ECHO], lifeline=lifeline, stdin=PIPE, stdout=PIPE, bufsize=0)


def test_a_child_outlives_the_starting_thread_but_not_its_lifeline():
    lifeline = Lifeline()

    def start():
        child = start_echo(lifeline)
        child.stdin.write(b"\nready\n")
        assert child.stdout.readline() == b"ready\n"
        return child

    with ThreadPoolExecutor() as thread:
        child = thread.submit(start).result()
    with child:
        child.stdin.write(b"alive\n")
        assert child.stdout.readline() == b"alive\n"
        lifeline.cut()
        assert child.wait() == -signal.SIGKILL


def test_a_child_exits_if_its_parent_left_while_it_started():
    lifeline = Lifeline()
    with start_echo(lifeline) as child:
        lifeline.cut()
        assert child.communicate(b"\nalive\n")[0] == b""
    assert child.returncode == 1


def test_the_log_gets_both_outputs_and_keeps_earlier_ones(tmp_path):
    log = tmp_path / "logs/child.log"
    for message in (b"first\n", b"second\n"):
        spawn(["sh", "-c", "cat; echo error >&2"], message=message, log=log).wait()
    assert log.read_text().split() == ["first", "error", "second", "error"]


def test_a_failed_start_leaves_no_descriptor_and_no_blocked_signal(tmp_path):
    before = os.listdir("/proc/self/fd"), signal.pthread_sigmask(signal.SIG_BLOCK, ())
    lifeline = Lifeline()
    with pytest.raises(FileNotFoundError):
        spawn([tmp_path / "no"], log=tmp_path / "log", blocked=[signal.SIGUSR2], lifeline=lifeline)
    lifeline.cut()
    assert set(os.listdir("/proc/self/fd")) <= set(before[0])
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == before[1]
