"""A reader's process as its writer sees it."""

import multiprocessing
import os
import socket
import threading
import time

import pytest

from workflow.streams.sst.presence import ProcessWatch
from workflow.system.processes import parse_start_time, start_time, stat_path

pytestmark = pytest.mark.slow


def hold(end):
    for _ in range(20):
        threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
    end.send(b"!")
    time.sleep(1000)


def test_start_times_equal_the_kernel_ticks_that_stored_journals_hold():
    assert (
        start_time(os.getpid()) == parse_start_time(stat_path(os.getpid()).read_text()) is not None
    )


def test_a_process_whose_sockets_closed_is_not_taken_for_a_living_one():
    """Else a writer that waits for readers gives its next iteration to one that was killed."""
    fork = multiprocessing.get_context("fork")
    for _ in range(100):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            child = fork.Process(target=hold, args=(theirs,))
            child.start()
            theirs.close()
            assert ours.recv(1) == b"!"
            presence = ProcessWatch(child.pid, start_time(child.pid))
            assert presence.lives()
            os.kill(child.pid, 9)
            assert ours.recv(1) == b""
            assert not presence.lives()
            child.join()
            assert not presence.lives()
