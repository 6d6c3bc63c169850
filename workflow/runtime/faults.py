"""Inject faults by sending signals to a run's processes at chosen training steps."""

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
    """Sends the configured signals.

    `pid` maps an actor name to its process, or None if absent. `on_kill` gets each killed process
    and an explanation.
    """

    def __init__(
        self,
        planned: Sequence[FaultConfig],
        journal: Journal,
        pid: Callable[[str], int | None],
        on_kill: Callable[[int, str], None] = lambda pid, why: None,
    ) -> None:
        self._on_kill = on_kill
        self._planned, self._journal, self._pid = list(planned), journal, pid
        self._frozen: list[tuple[float, int]] = []  # (time.monotonic() to continue at, pid)

    def resume(self, steps: int) -> None:
        """Discard the faults that were due before the run was resumed."""
        self._planned = [fault for fault in self._planned if fault.at_step > steps]

    def turn(self, steps: int) -> None:
        """Send the signals due at this step, and continue processes whose pause has elapsed."""
        for fault in [f for f in self._planned if steps >= f.at_step]:
            pid = self._pid(fault.actor)
            if pid is None:
                continue  # retry once the process has started
            self._planned.remove(fault)
            try:
                os.kill(pid, getattr(signal, f"SIG{fault.signal}"))
            except ProcessLookupError:  # it has finished its work
                self._miss(fault, "the process had already exited")
                continue
            self._journal.write("fault/inject", node=fault.actor, signal=fault.signal, pid=pid)
            if fault.signal == "KILL":
                self._on_kill(pid, f"killed at step {steps}, as the config's `faults` orders")
            if fault.duration_s is not None:
                self._frozen.append((time.monotonic() + fault.duration_s, pid))
        for until, pid in [entry for entry in self._frozen if entry[0] <= time.monotonic()]:
            self._frozen.remove((until, pid))
            with contextlib.suppress(ProcessLookupError):  # it was killed meanwhile
                os.kill(pid, signal.SIGCONT)

    def close(self) -> None:
        """Report the faults that were never injected."""
        for fault in self._planned:
            self._miss(fault, "the run ended first, or the target is not a process on this machine")

    def _miss(self, fault: FaultConfig, why: str) -> None:
        self._journal.write("fault/missed", node=fault.actor, signal=fault.signal, why=why)
        log.warning("faults: %s at step %d was not injected: %s", fault.actor, fault.at_step, why)
