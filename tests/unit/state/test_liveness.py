"""What a run is doing: known from its summary, its process and its heartbeat."""

import json
import os
import subprocess
import sys
import time

import pytest

from workflow.state.journal import Journal
from workflow.state.liveness import LISTEN_S, LivenessMonitor, confirmed_status, run_status
from workflow.system.processes import process_identity


def journal_in(folder):
    return Journal(folder / "journal" / "run.jsonl", "run")


def gone_pid():
    """The number of a process that has ended."""
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    return process.pid


def test_a_run_with_a_heartbeat_of_a_living_process_is_running(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.heartbeat()
    assert run_status(tmp_path, time.time()).state == "running"


def test_a_run_without_heartbeat_for_long_is_lost_though_its_process_lives(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.heartbeat()
    late = run_status(tmp_path, time.time() + 60)
    assert late.state == "lost"
    assert late.why == f"no heartbeat for 60 s, but process {os.getpid()} is alive"
    assert not late.over, "it may come back"


def test_a_killed_run_is_lost_at_once_and_never_running(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid=gone_pid())
    state = run_status(tmp_path, time.time())
    assert state.state == "lost"
    assert "exited without a summary" in state.why


def test_a_zombie_is_not_alive(tmp_path):
    process = subprocess.Popen([sys.executable, "-c", ""])
    try:
        with journal_in(tmp_path) as journal:
            journal.write("run/heartbeat", pid=process.pid)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # dead, and not yet collected
        assert run_status(tmp_path, time.time()).state == "lost"
    finally:
        process.wait()


@pytest.mark.parametrize("pid", [0, -1, 2**40])
def test_a_pid_that_no_process_can_have_is_not_alive(tmp_path, pid):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid=pid)
    assert run_status(tmp_path, time.time()).state == "lost"


def test_a_run_that_never_said_its_pid_is_judged_by_its_heartbeat_alone(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid="12")
    assert run_status(tmp_path, time.time()).state == "running"
    assert run_status(tmp_path, time.time() + 60).state == "lost"


def test_a_run_on_another_host_is_judged_by_its_heartbeat_alone(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid=gone_pid(), host="another")
    assert run_status(tmp_path, time.time()).state == "running"
    assert run_status(tmp_path, time.time() + 60).state == "lost"


@pytest.mark.parametrize("status", ["ended", "stopped", "failed"])
def test_the_summary_says_how_a_run_ended(tmp_path, status):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid=gone_pid())
    (tmp_path / "summary.json").write_text(json.dumps({"status": status, "reason": "as asked"}))
    state = run_status(tmp_path, time.time())
    assert (state.state, state.why) == (status, "as asked")


@pytest.mark.parametrize("text", ["", "{torn", "[]", "\x00"])
def test_a_summary_that_cannot_be_read_does_not_hide_the_heartbeat(tmp_path, text):
    (tmp_path / "summary.json").write_text(text)
    with journal_in(tmp_path) as journal:
        journal.heartbeat()
    assert run_status(tmp_path, time.time()).state == "running"


def test_a_folder_without_any_sign_of_life_is_starting_and_then_lost(tmp_path):
    assert run_status(tmp_path, time.time()).why == "starting"
    assert run_status(tmp_path, time.time() + 60).state == "lost"
    assert run_status(tmp_path / "nowhere", time.time()).state == "lost"


def test_a_process_that_has_the_number_of_a_dead_one_is_not_taken_for_it(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", **process_identity() | {"born": "1"})
    assert run_status(tmp_path, time.time()).state == "lost"


def test_a_process_of_another_container_on_this_host_is_judged_by_its_heartbeat(tmp_path):
    with journal_in(tmp_path) as journal:
        elsewhere = {"pid": gone_pid(), "machine": "this host, another process table"}
        journal.write("run/heartbeat", **process_identity() | elsewhere)
    assert run_status(tmp_path, time.time()).state == "running"


@pytest.mark.parametrize("ahead_s", [-3600, 3600])
def test_the_clock_of_another_machine_may_be_wrong(tmp_path, ahead_s):
    now = time.time() - ahead_s  # here
    pulse = LivenessMonitor(tmp_path)
    with journal_in(tmp_path) as journal:
        for second in range(8):
            journal.write("run/heartbeat", pid=1, host="another", machine="another")
            state = pulse.state(now + second)
            assert second == 0 or state.state == "running", state
            assert not state.over
    assert pulse.state(now + 7 + 29).state == "running"
    late = pulse.state(now + 7 + 31)
    assert (late.state, late.over) == ("lost", True)


def test_a_dead_run_of_another_machine_is_over_once_it_was_listened_to(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid=1, host="another", machine="another")
    pulse, later = LivenessMonitor(tmp_path), time.time() + 60
    assert (pulse.state(later).state, pulse.state(later).over) == ("lost", False)
    assert pulse.state(later + LISTEN_S + 1).over


def test_the_newest_sign_is_found_at_the_end_of_a_long_journal_and_behind_what_was_read(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/start", pid=gone_pid())
        for _ in range(3000):
            journal.write("learner/loss", why="run/heartbeat " * 10)
        journal.write("learner/loss", why="x" * 2**20)  # longer than what is read at a time
        pulse = LivenessMonitor(tmp_path)
        assert pulse.state(time.time()).state == "lost"
        journal.heartbeat()
        journal.write("learner/loss", value=1.0)
        assert pulse.state(time.time()).state == "running"
        journal.write("run/end", value="stopped")
        assert pulse.state(time.time()).state == "stopped"


def test_a_torn_sign_counts_once_it_is_whole(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/start", pid=gone_pid())
        journal.heartbeat()
        journal.write("run/end", why="x" * 2**20, value="stopped")  # longer than a block
    start, beat, end = journal.path.read_bytes().splitlines(keepends=True)
    pulse = LivenessMonitor(tmp_path)
    for there, state in (
        (start + beat[:-5], "lost"),
        (start + beat, "running"),
        (start + beat + end[:-5], "running"),
        (start + beat + end, "stopped"),
    ):
        journal.path.write_bytes(there)
        assert pulse.state(time.time()).state == state


def test_who_must_be_sure_listens_before_a_run_is_called_lost(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("run/heartbeat", pid=gone_pid())
    assert confirmed_status(tmp_path).over
