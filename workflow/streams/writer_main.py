"""Helper process that owns the SST writer of a `QueuedWriter`.

    python -m workflow.streams.writer_main FD

SST blocks its whole process while waiting for readers, so it runs here instead of in the
simulation. This process reports when it is ready and receives the next iteration in shared memory.
It dies with its parent; only the END command closes the stream cleanly.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import sys
from dataclasses import asdict
from typing import Any

from workflow.errors import BillowError
from workflow.streams.adios.writer import AdiosWriter
from workflow.streams.ipc import shared_memory
from workflow.streams.ipc.parent_death import exit_with_parent

log = logging.getLogger(__name__)


def main() -> None:
    """Serve one stream to its end; never returns."""
    exit_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the producer handles Ctrl-C
    line = socket.socket(fileno=int(sys.argv[1]))
    code = 3
    try:
        _serve(line)
        code = 0
    except BillowError as e:
        _report(line, failed=type(e).__name__, words=str(e))
    except Exception as e:
        log.exception("the writer process failed")
        _report(line, failed="StreamError", words=f"the writer process failed: {e!r}")
    os._exit(code)  # skip destructors, which could close the stream cleanly


def _serve(line: socket.socket) -> None:
    _, setup = shared_memory.receive(line)
    writer = AdiosWriter("SST", setup.pop("path"), setup.pop("series"), **setup)
    _report(line, stats=writer.stats())
    while (order := shared_memory.receive(line))[0] != shared_memory.END:
        if order[0] == shared_memory.DOOR:
            writer.let_in()
        else:
            writer.put(order[1])
        del order  # the producer reuses this memory after the reply
        missed = [asdict(missed) for missed in writer.missed()]
        _report(line, stats=writer.stats(), missed=missed)
    writer.close()
    _report(line, stats=writer.stats())


def _report(line: socket.socket, **facts: Any) -> None:
    try:
        line.send(json.dumps(facts).encode())
    except OSError:
        os._exit(3)  # the parent has exited


if __name__ == "__main__":
    main()
