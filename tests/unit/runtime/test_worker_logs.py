"""The logs of Ray show which workers died before they registered."""

import os
import subprocess

import pytest

from workflow.runtime.ray_private.worker_logs import WorkerLogs

STARTED = "(raylet) worker_pool.cc:564: Started worker process with pid {} worker_id=ab12"
REGISTERED = "[I 6 6] core_worker_process.cc:299: Initializing worker at address: 127.0.0.1:41639\n"
ABORT = (
    """[C 6 6] core_worker.cc:160: Check failed: !job_id_env.empty()
*** StackTrace Information ***
"""
    + 40 * "/ray/_raylet.so(+0x169e06a) [0x7f859e89e06a] ray::operator<<()\n"
)


@pytest.fixture
def dead():
    with subprocess.Popen(["true"]) as process:
        return process.pid


def append(file, text):
    with file.open("a") as opened:
        opened.write(text)


def test_only_a_dead_worker_that_never_registered_is_reported(tmp_path, dead):
    own = 7  # a fork has another process ID than its launcher
    logs = WorkerLogs(tmp_path)
    append(tmp_path / "raylet.out", STARTED.format(os.getpid()) + "\n")
    assert logs.failed_start() == ""

    core = tmp_path / f"python-core-worker-ab12_{own}.log"
    core.write_text(REGISTERED)
    append(tmp_path / "raylet.out", STARTED.format(dead) + "\n")
    assert logs.failed_start() == ""

    core.write_text("Constructing CoreWorkerProcess\n")
    (tmp_path / f"worker-ab12-01000000-{own}.err").write_text(ABORT)
    append(tmp_path / "raylet.out", STARTED.format(dead) + "\n")
    assert logs.failed_start().endswith("Its last lines:\n" + ABORT.splitlines()[0])
    assert logs.failed_start() == ""


def test_earlier_workers_and_their_output_are_ignored(tmp_path, dead):
    line = STARTED.format(dead) + "\n"
    append(tmp_path / "raylet.out", line)
    append(tmp_path / "raylet.err", "an old error\n")
    logs = WorkerLogs(tmp_path)
    assert logs.failed_start() == ""
    append(tmp_path / "raylet.out", line)
    assert "It printed nothing" in logs.failed_start()


def test_half_a_line_waits_for_its_end(tmp_path, dead):
    logs = WorkerLogs(tmp_path)
    append(tmp_path / "raylet.out", STARTED.format(dead)[:-2])
    assert logs.failed_start() == ""
    append(tmp_path / "raylet.out", "12\n")
    assert "died while starting" in logs.failed_start()
