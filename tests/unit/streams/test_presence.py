"""A reader's process as its writer sees it."""

import multiprocessing
import os
import socket
import threading
import time

import psutil
import pytest

from workflow.system.processes import is_alive, start_time

pytestmark = pytest.mark.slow


def hold(end):
    for _ in range(20):
        threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
    end.send(b"!")
    time.sleep(1000)


def test_start_times_are_the_kernel_ticks_that_stored_journals_hold():
    since_boot_s = psutil.Process().create_time() - psutil.boot_time()
    assert int(start_time(os.getpid())) == round(since_boot_s * os.sysconf("SC_CLK_TCK"))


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
            born = start_time(child.pid)
            assert is_alive(child.pid, born)
            os.kill(child.pid, 9)
            assert ours.recv(1) == b""
            assert not is_alive(child.pid, born)
            child.join()
            assert not is_alive(child.pid, born)
