"""Write an SST stream through a helper process, so that other threads keep running.

    python -m workflow.streams.proxy_writer FD

ADIOS2 holds the interpreter lock while it waits for a reader or for space in its queue. If the run
that should read the stream is in the same process, that wait would never end.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from workflow.errors import BillowError, StreamBroken
from workflow.streams.ipc.parent_death import PARENT_PID, exit_with_parent
from workflow.streams.ipc.shared_memory import SharedMemoryChannel
from workflow.streams.openpmd.schema import Encoding, Layout
from workflow.types import Missed
from workflow.utils.processes import PYTHON, python_environment
from workflow.utils.signals import STOPS


class ProxyWriter:
    """An `AdiosWriter` for SST in a helper process. Its calls block only the calling thread.

    The helper exits with this process, and when this object is closed or garbage-collected.
    """

    def __init__(
        self,
        path: Path,
        *,
        parameters: Mapping[str, str],
        encoding: Encoding,
        waits_for_reader: bool,
    ) -> None:
        self._path, self._lock, self._ended = path, threading.RLock(), False
        self._missed: list[Missed] = []
        here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel = SharedMemoryChannel(here)
        with there:
            started: Future[subprocess.Popen[bytes]] = Future()
            threading.Thread(target=_run_helper, args=(there, started), daemon=True).start()
            self._process = started.result()
        options = {
            "parameters": dict(parameters),
            "encoding": encoding,
            "waits_for_reader": waits_for_reader,
        }
        try:
            self._call(path, options)
        except BaseException:
            self.abandon()
            raise

    def put_layout(self, layout: Layout) -> None:
        """Publish one iteration; see `AdiosWriter.put_layout`."""
        self._call("put_layout", layout)

    def missed(self) -> list[Missed]:
        """Return the iterations lost since the last call."""
        missed, self._missed = self._missed, []
        return missed

    def close(self) -> None:
        """Wait for readers to drain the queue, then close. Readers see ENDED."""
        self._end("close")

    def break_off(self) -> None:
        """Wait for readers to drain the queue, then end the stream as PRODUCER_LOST."""
        self._end("break_off")

    def abandon(self) -> None:
        """Abort the stream. Readers see PRODUCER_LOST."""
        self._process.kill()  # first, as it ends a call that holds the lock
        self._process.wait()
        with self._lock:
            self._ended = True
            self._channel.close()

    def _end(self, method: str) -> None:
        with self._lock:
            try:
                if not self._ended:
                    self._call(method)
            finally:
                self.abandon()

    def _call(self, *request: Any) -> None:
        with self._lock:
            try:
                if self._ended:
                    raise EOFError
                self._channel.send(request)
                reply = self._channel.receive()
            except (EOFError, OSError) as e:
                self.abandon()
                raise StreamBroken(
                    f"{self._path}: the process that writes the stream has exited with code "
                    f"{self._process.returncode}. Open a new writer."
                ) from e
            except BaseException:  # Ctrl-C: the next call would receive this call's reply
                self.abandon()
                raise
        if isinstance(reply, BillowError):
            raise reply
        self._missed += reply


def _run_helper(line: socket.socket, started: Future[subprocess.Popen[bytes]]) -> None:
    """Start the helper and outlive it: the kernel kills it when the starting thread ends."""
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # inherited: its owner handles these
        process = subprocess.Popen(
            [*PYTHON, "-m", __name__, str(line.fileno())],
            stdin=subprocess.DEVNULL,
            pass_fds=[line.fileno()],
            env=python_environment() | {PARENT_PID: str(os.getpid())},
        )
    except OSError as e:
        started.set_exception(StreamBroken(f"Cannot start a process to write the stream: {e}"))
        return
    started.set_result(process)
    process.wait()


def _serve(channel: SharedMemoryChannel) -> None:
    from workflow.streams.adios.writer import AdiosWriter  # only the helper loads ADIOS2

    path, options = channel.receive()
    try:
        writer = AdiosWriter("SST", path, None, **options)
    except BillowError as e:
        channel.send(e)
        return
    reply: list[Missed] | BillowError = []
    try:
        while True:
            channel.send(reply)
            method, *arguments = channel.receive()
            try:
                getattr(writer, method)(*arguments)
                reply = writer.missed()
            except BillowError as e:
                reply = type(e)(*e.args)  # without the traceback, which refers to the arrays
            del arguments  # lets the owner reuse their memory
    except (EOFError, OSError):
        os._exit(3)  # skip destructors, which could close the stream cleanly


if __name__ == "__main__":
    exit_with_parent()
    _serve(SharedMemoryChannel(socket.socket(fileno=int(sys.argv[1]))))
