"""Run the command line as a separate process, as a user or a scheduler does."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

BILLOW = (sys.executable, "-m", "billow")


@contextmanager
def started(folder, *arguments, command=BILLOW, **options):
    """Start the command in its own process group. `process.output()` is what it has printed."""
    log = folder / "output.txt"
    with log.open("w") as file:
        process = subprocess.Popen(
            [*command, *map(str, arguments)],
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            **options,
        )
    process.output = log.read_text
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_until(condition, process):
    """Wait for a condition, failing if the process ends first."""
    while not condition():
        assert process.poll() is None, process.output()
        time.sleep(0.02)


def wait_for_event(event, folder, process):
    """Wait until the journal of the run in `folder` has an event."""
    journal = folder / "journal" / "run.jsonl"
    wait_until(lambda: journal.exists() and f'"{event}"' in journal.read_text(), process)
