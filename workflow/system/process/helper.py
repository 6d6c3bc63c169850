"""Run one object in a process of its own, and call its methods.

    helper = HelperProcess(WriterService)
    helper.call(WriterService.open, setup)

A helper contains a native library that blocks its whole process, or that crashes on bad input. It
ignores the stop signals, which terminals and schedulers send to every process, and leaves them to
its owner. It is killed when the owner closes it, drops it or dies.
"""

from __future__ import annotations

import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import psutil

from workflow.errors import BillowError
from workflow.system.process.channel import SharedMemoryBuffer, SharedMemoryChannel
from workflow.system.process.parent_death import Lifeline
from workflow.system.process.service import Call, Reply, Service
from workflow.system.process.signals import STOPS
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, is_alive, reserve_standard_descriptors

EXIT_S = 5.0  # time for a process to end once its channel has closed
JOB_CONTROL = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}


class HelperLost(BillowError):
    """A helper process has ended. The message says how, as in "killed by signal 9"."""


class HelperProcess[S: Service]:
    """A process that serves one `Service`.

    Calls are answered in order. `call` waits for the reply; after `submit`, the caller can do other
    work and fetch it with `result`. Arguments and results travel through shared memory, and their
    arrays arrive read-only. One thread makes the calls. Others may use `prepare`, `withdraw`,
    `has_exited`, `exit_reason` and `kill`.

    Args:
        service: The class to serve.
        detached: Let the process outlive its owner until its first call has returned. It is then
            no child of the owner, so `kill` and the exit status are not available.
        hidden: Keep the process apart from a user's program. It is no child of the owner, which may
            wait for all its children, so its exit status is not available. It also ignores the
            other signals that the owner may handle.
        quiet: Discard its standard output and error.
        environment: Its environment variables; by default `python_environment()`.
        copy_below_bytes: See `SharedMemoryChannel`.
        wait: Wait until the process has started. Otherwise its first `result`, before that of any
            call, is its id. A detached or hidden process is always waited for.

    Attributes:
        pid: The process id.

    Raises:
        HelperLost: The process ended while it was starting.
        OSError: It cannot be started.
    """

    def __init__(
        self,
        service: type[S],
        *,
        detached: bool = False,
        hidden: bool = False,
        quiet: bool = False,
        environment: Mapping[str, str] | None = None,
        copy_below_bytes: int = 0,
        wait: bool = True,
    ) -> None:
        self._mode = "detached" if detached else "hidden" if hidden else "attached"
        self._orphan: psutil.Process | None = None  # a hidden process
        reserve_standard_descriptors()
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel = SharedMemoryChannel(ours, copy_below_bytes=copy_below_bytes)
        self._lifeline = Lifeline()
        with theirs:
            try:
                self._process = self._start(service, theirs.fileno(), quiet, environment)
            except BaseException:
                self._channel.close()
                raise
        self.pid = self._process.pid
        if not (wait or detached or hidden):
            return
        try:
            self.pid = self.result()
        except BaseException:
            self.close()
            raise
        if detached or hidden:
            self._process.wait()  # it has forked the helper and exited
        if hidden:
            with suppress(psutil.NoSuchProcess):
                self._orphan = psutil.Process(self.pid)

    def _start(
        self, service: type[S], channel_fd: int, quiet: bool, environment: Mapping[str, str] | None
    ) -> subprocess.Popen[bytes]:
        name = f"{service.__module__}:{service.__qualname__}"
        output = subprocess.DEVNULL if quiet else None
        return spawn(
            [
                *PYTHON,
                "-m",
                "workflow.system.process.helper_main",
                name,
                str(channel_fd),
                self._mode,
            ],
            environment=environment,
            blocked=signal.valid_signals() - JOB_CONTROL if self._mode == "hidden" else STOPS,
            lifeline=self._lifeline,
            pass_fds=[channel_fd],
            stdout=output,
            stderr=output,
            start_new_session=self._mode == "detached",
        )

    def call[*Arguments, R](
        self,
        method: Callable[[S, *Arguments], R],
        *arguments: *Arguments,
        timeout_s: float | None = None,
    ) -> R:
        """Run a method of the service and return its result.

        Raises:
            BillowError: The method raised it; see `Service.explain`.
            HelperLost: The process has ended, or was killed because `timeout_s` had passed.
        """
        self.submit(method, *arguments)
        if timeout_s is not None and not self.wait(timeout_s):
            self.close()
            raise HelperLost(f"no answer within {timeout_s:g} s")
        result: R = self.result()
        return result

    def submit[*Arguments](
        self, method: Callable[[S, *Arguments], object], *arguments: *Arguments
    ) -> None:
        """Start a call. If the process has ended, `result` reports that."""
        self.deliver(self.prepare(method, *arguments))

    def prepare[*Arguments](
        self, method: Callable[[S, *Arguments], object], *arguments: *Arguments
    ) -> SharedMemoryBuffer:
        """Copy a call into shared memory, to be passed to `deliver` or `withdraw` later."""
        return self._channel.prepare(Call(method.__name__, arguments))

    def deliver(self, call: SharedMemoryBuffer) -> None:
        """Start a prepared call. If the process has ended, `result` reports that."""
        with suppress(ConnectionError):
            self._channel.deliver(call)

    def withdraw(self, call: SharedMemoryBuffer) -> None:
        """Discard a prepared call."""
        self._channel.withdraw(call)

    def fileno(self) -> int:
        """Return a descriptor that is readable when `result` would not block."""
        return self._channel.fileno()

    def wait(self, timeout_s: float | None) -> bool:
        """Return True as soon as `result` would not block, or False after `timeout_s`."""
        return self._channel.wait(timeout_s)

    def result(self) -> Any:
        """Wait for the result of the oldest unanswered call. Raises the same errors as `call`."""
        try:
            reply: Reply = self._channel.receive()
        except EOFError:
            raise HelperLost(self.exit_reason()) from None
        if reply.error is not None:
            raise reply.error
        return reply.value

    def has_exited(self) -> bool:
        """Return whether the process has ended. It must not be detached."""
        if self._orphan is not None:
            return not (self._orphan.is_running() and is_alive(self.pid))
        return self._process.poll() is not None

    def exit_reason(self) -> str:
        """Wait briefly for the process to end, and say how it did."""
        if self._mode != "attached":
            return "unknown exit status"
        try:
            code = self._process.wait(EXIT_S)
        except subprocess.TimeoutExpired:
            return "hung while exiting"
        return f"killed by signal {-code}" if code < 0 else f"exit code {code}"

    def kill(self) -> None:
        """End the process, and with it any call that waits for it. It must not be detached."""
        self._process.kill()
        self._process.wait()
        if self._orphan is not None:
            with suppress(psutil.NoSuchProcess):
                self._orphan.kill()
            while not self.has_exited():
                time.sleep(0.001)

    def leave(self) -> None:
        """Free the shared memory, and let the process end as if its owner had died."""
        self._channel.close()
        self._lifeline.cut()

    def close(self) -> None:
        """End the process and free the shared memory. Received arrays remain valid. Idempotent."""
        self.leave()
        self.kill()
