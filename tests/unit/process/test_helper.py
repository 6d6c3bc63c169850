"""A helper process answers calls, says how it ended, and never outlives its owner."""

import os
import signal
import subprocess
import sys
import time
from contextlib import closing

import numpy as np
import pytest

from tests.support import stream_kit as kit
from tests.support.programs.services import Calculator
from workflow.errors import DataError, StreamError
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.processes import is_alive, python_environment

OWNER = """
import os, sys, time
from tests.support.programs.services import Calculator
from workflow.system.process.helper import HelperProcess
helper = HelperProcess(Calculator, detached=sys.argv[1] == "detached")
if not os.fork():  # as a pool does; this process outlives the owner
    sys.stdin.read()
    os._exit(0)
helper.submit(Calculator.wait_for_file, sys.argv[2])
print(helper.pid, flush=True)
time.sleep(300)
"""


def test_results_errors_and_the_exit_reason():
    with closing(HelperProcess(Calculator, quiet=True)) as helper:
        with pytest.raises(DataError, match="nothing to add"):
            helper.call(Calculator.total, np.zeros(0))
        with pytest.raises(StreamError, match="AttributeError"):
            helper.call(Calculator.total, None)
        assert [helper.call(Calculator.total, np.arange(n)) for n in (3, 5)] == [3, 10]
        assert len(helper._channel._buffers) == 1  # each reply has released its arguments
        os.kill(helper.pid, signal.SIGKILL)
        with pytest.raises(HelperLost, match="killed by signal 9"):
            helper.call(Calculator.total, np.arange(3))


def test_a_call_that_times_out_ends_the_process(tmp_path):
    helper = HelperProcess(Calculator)
    with pytest.raises(HelperLost, match=r"no answer within 0\.05 s"):
        helper.call(Calculator.wait_for_file, tmp_path / "never", timeout_s=0.05)
    assert not is_alive(helper.pid)


@pytest.mark.medium
@pytest.mark.parametrize("mode", ["attached", "detached"])
def test_only_a_detached_helper_finishes_its_first_call_after_its_owner_died(tmp_path, mode):
    command = [sys.executable, "-c", OWNER, mode, tmp_path / "go"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=python_environment(), **pipes) as owner:
        pid = int(owner.stdout.readline())
        owner.kill()
        owner.wait()
        if mode == "detached":
            time.sleep(0.1)
            assert is_alive(pid)
            (tmp_path / "go").touch()
        kit.wait_for(lambda: not is_alive(pid), "exit of the helper")
