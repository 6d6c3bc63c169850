"""Apply a fault to the drill's own processes or switch, and remove it again."""

from __future__ import annotations

import json
import signal
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from workflow.commands.drill.network import Network
from workflow.commands.drill.plan import Fault
from workflow.commands.drill.switch import Impairment
from workflow.system.process.spawn import spawn

PERIOD_S = 0.05  # in which a slowed process is suspended and continued once


@contextmanager
def injected(
    fault: Fault, *, process: psutil.Process | None, network: Network | None, folder: Path
) -> Iterator[None]:
    """Keep a fault in effect while the body runs.

    Args:
        fault: The fault.
        process: Its target, if that is an actor.
        network: The hosts, if the target is one of them.
        folder: Where `GradientHook` looks for faults.
    """
    with ExitStack() as undo:
        if process is None:
            assert network is not None
            if fault.method == "host":
                undo.enter_context(slowed(network.processes(fault.target), **fault.severity))
            else:
                port = network.switch.ports[fault.target]
                undo.callback(setattr, port, "impairment", None)
                port.impairment = Impairment(**fault.severity)
        elif fault.method == "gradient":
            file = folder / f"{process.pid}.json"
            undo.callback(file.unlink, missing_ok=True)
            file.write_text(json.dumps({"type": fault.type, **fault.severity}))
        elif fault.type == "cpu_slow":
            undo.enter_context(slowed([process], **fault.severity))
        elif fault.type == "hang":
            undo.enter_context(_continuing([process]))
            _send([process], signal.SIGSTOP)
        else:
            _send([process], signal.SIGKILL)
        yield


@contextmanager
def slowed(processes: Sequence[psutil.Process], *, factor: float) -> Iterator[None]:
    """Let processes run for only 1 / `factor` of the time."""
    over = threading.Event()

    def cycle() -> None:
        while not over.wait(PERIOD_S / factor):
            _send(processes, signal.SIGSTOP)
            over.wait(PERIOD_S * (1 - 1 / factor))
            _send(processes, signal.SIGCONT)

    thread = threading.Thread(target=cycle, name="slowdown")
    with _continuing(processes):
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()


def _continuing(processes: Sequence[psutil.Process]) -> subprocess.Popen[bytes]:
    """Return a context that sends SIGCONT at its end, or when this process is killed."""
    command = ["sh", "-c", 'read _; kill -CONT "$@"', "sh", *(str(p.pid) for p in processes)]
    return spawn(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)


def _send(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # also raised if its id was reused
            process.send_signal(number)
