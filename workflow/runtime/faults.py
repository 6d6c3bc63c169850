"""Real signals to real processes at chosen training steps: to see what a run does."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable, Sequence

from workflow.config.schema import FaultConfig
from workflow.state.journal import Journal

log = logging.getLogger(__name__)


class FaultInjector:
    """Sends what a config plans; `pid` finds a node's process, None while it is not up."""

    def __init__(
        self, planned: Sequence[FaultConfig], journal: Journal, pid: Callable[[str], int | None]
    ) -> None:
        self._planned, self._journal, self._pid = list(planned), journal, pid
        self._frozen: list[tuple[float, int]] = []  # when a process goes on; time.monotonic()

    def resume(self, steps: int) -> None:
        """What was due before a run was resumed does not come again."""
        self._planned = [fault for fault in self._planned if fault.at_step > steps]

    def turn(self, steps: int) -> None:
        """Strike who is due after so many training steps, and let go on who stood still."""
        for fault in [f for f in self._planned if steps >= f.at_step]:
            pid = self._pid(fault.node)
            if pid is None:
                continue  # it is not up yet: the fault comes as soon as it is
            self._planned.remove(fault)
            try:
                os.kill(pid, getattr(signal, f"SIG{fault.signal}"))
            except ProcessLookupError:  # its work was done before
                self._miss(fault, "it had ended before")
                continue
            self._journal.write("fault/inject", node=fault.node, signal=fault.signal, pid=pid)
            if fault.for_s is not None:
                self._frozen.append((time.monotonic() + fault.for_s, pid))
        for until, pid in [entry for entry in self._frozen if entry[0] <= time.monotonic()]:
            self._frozen.remove((until, pid))
            with contextlib.suppress(ProcessLookupError):  # it was taken down meanwhile
                os.kill(pid, signal.SIGCONT)

    def close(self) -> None:
        """Tell which faults never came."""
        for fault in self._planned:
            self._miss(fault, "the run ended before, or it is no process of this machine")

    def _miss(self, fault: FaultConfig, why: str) -> None:
        self._journal.write("fault/missed", node=fault.node, signal=fault.signal, why=why)
        log.warning("faults: %s at step %d did not come: %s", fault.node, fault.at_step, why)
