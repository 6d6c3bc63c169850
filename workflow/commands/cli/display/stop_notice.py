"""Answer Ctrl-C at once, even while the main thread computes."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from workflow.system.process.signals import STOPS

END = b"\0"  # no signal has this number


@contextmanager
def announcing_stop() -> Iterator[None]:
    """Print a notice at the first stop signal.

    A Python signal handler runs only once a native call has returned, and may have interrupted a
    print. So a thread waits for the byte that the interpreter writes when a signal arrives.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)
    previous = signal.set_wakeup_fd(write_end, warn_on_full_buffer=False)
    thread = threading.Thread(target=_announce, args=(read_end,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(previous)
        with suppress(BlockingIOError):  # the pipe fills only after the thread has ended
            os.write(write_end, END)
        thread.join()
        os.close(read_end)
        os.close(write_end)


def _announce(pipe: int) -> None:
    while (byte := os.read(pipe, 1)) != END:
        if byte[0] in STOPS:
            with suppress(OSError):  # Ctrl-C also ends the reader of a pipe
                sys.stderr.write(_notice(signal.Signals(byte[0])))
            return


def _notice(received: signal.Signals) -> str:
    if received == signal.SIGINT:
        return "Stopping: saving a checkpoint. Press Ctrl-C again to save only the weights.\n"
    return f"Stopping on {received.name}: saving a checkpoint.\n"


# The signals of a plug-in's worker processes do not stop the run.
os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
