"""The pump: a process that owns an SST writer and takes one iteration at a time.

    python -m workflow.streams.writer_main FD

An end of an SST stream holds its whole process while it waits for readers. Here that is not the
simulation's: the pump says when it is ready, and gets the next iteration in shared memory. It dies
with its parent, without a goodbye; only an order to end closes the stream.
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
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the producer, which then ends us
    line = socket.socket(fileno=int(sys.argv[1]))
    code = 3
    try:
        _serve(line)
        code = 0
    except BillowError as e:
        _report(line, failed=type(e).__name__, words=str(e))
    except Exception as e:
        log.exception("the pump failed")
        _report(line, failed="StreamError", words=f"the pump failed: {e!r}")
    os._exit(code)  # no destructor may say goodbye on the stream in our place


def _serve(line: socket.socket) -> None:
    _, setup = shared_memory.receive(line)
    writer = AdiosWriter("SST", setup.pop("path"), setup.pop("series"), **setup)
    _report(line, stats=writer.stats())
    while (order := shared_memory.receive(line))[0] != shared_memory.END:
        if order[0] == shared_memory.DOOR:
            writer.let_in()
        else:
            writer.put(order[1])
        del order  # its memory is the producer's again once we have answered
        missed = [asdict(missed) for missed in writer.missed()]
        _report(line, stats=writer.stats(), missed=missed)
    writer.close()
    _report(line, stats=writer.stats())


def _report(line: socket.socket, **facts: Any) -> None:
    try:
        line.send(json.dumps(facts).encode())
    except OSError:
        os._exit(3)  # nobody is there to hear it


if __name__ == "__main__":
    main()
