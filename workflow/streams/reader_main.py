"""A receiver: a process that is one end of an SST stream for another process.

    receiver FD LEASH, started by `proxy_reader.ProxyReader`

A writer lets readers in when it ends a step. One that dies while it waits for that takes the writer
with it: with ADIOS2 2.12.1, the writer's next step is a segmentation fault. So for those who may be
killed at any moment, as actors may, and whose writer takes its time, a receiver waits. It does not
die with the process that it is for until it is inside: then it says goodbye, and ends. From
there on it is on a leash.
"""

from __future__ import annotations

import fcntl
import logging
import os
import select
import signal
import socket
import sys
from typing import Any

from workflow.errors import BillowError
from workflow.streams.adios.reader import AdiosReader
from workflow.streams.ipc.shared_memory import SharedMemoryChannel
from workflow.streams.openpmd.iteration import Iteration

log = logging.getLogger(__name__)


def main() -> None:
    """Serve one stream to its end; never returns."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for those whom it serves
    mail, leash = SharedMemoryChannel(socket.socket(fileno=int(sys.argv[1]))), int(sys.argv[2])
    try:
        _receive(mail, leash)
    except (EOFError, OSError):
        log.info("the process that this receiver was for is gone")
    except Exception:  # told whole; whom it serves hears that it is gone
        log.exception("the receiver failed")
    os._exit(0)


def _receive(mail: SharedMemoryChannel, leash: int) -> None:
    setup = mail.receive()
    try:
        reader = AdiosReader("SST", **setup, waits=True)
    except BillowError as e:
        mail.send(({}, e))
        return
    try:
        _exit_with_owner(leash)
        mail.send((reader.stats(), os.getpid()))
        _serve(mail, reader)
    finally:
        reader.close()


def _exit_with_owner(leash: int) -> None:
    """From now on the system kills this process, even a frozen one, when its leash is let go.

    Raises EOFError if that has happened already.
    """
    fcntl.fcntl(leash, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(leash, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(leash, fcntl.F_SETFL, fcntl.fcntl(leash, fcntl.F_GETFL) | os.O_ASYNC)
    if select.select([leash], [], [], 0.0)[0]:
        raise EOFError


def _serve(mail: SharedMemoryChannel, reader: AdiosReader) -> None:
    """Tell of one iteration after the other, and hand over what is asked of it."""
    while True:
        try:
            arrival = reader.poll()
        except BillowError as e:
            mail.send((reader.stats(), e))
            continue
        if arrival is None:
            state = reader.state()
            reader.close()  # before anybody hears of it, and lets go of the leash
            mail.send((reader.stats(), state))
            return
        facts = {name: getattr(arrival, name) for name in ("iteration", "time_s", "dt_s", "boxes")}
        facts |= {"offers": arrival.offers(), "size": arrival.size()}
        mail.send((reader.stats(), facts))
        _serve_iteration(mail, reader, arrival)


def _serve_iteration(mail: SharedMemoryChannel, reader: AdiosReader, arrival: Iteration) -> None:
    """Answer for one iteration until it is released."""
    while (order := mail.receive())[0] != "release":
        try:
            what, *how = order
            answer: Any = arrival.copy(*how) if what == "copy" else arrival.read(*how)
        except BillowError as e:
            answer = e
        mail.send((reader.stats(), answer))
        del answer
    arrival.release()
