"""The stream of a `billow.Writer`, whose simulation must outlive any run that reads it."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from pathlib import Path

from workflow.streams.sst.gate import Gate
from workflow.streams.sst.presence import ADMIT_S, POLL_S
from workflow.streams.sst.run_status import RunStatusFile
from workflow.streams.writers.adios import AdiosWriter
from workflow.utils.warning_spool import UNLISTED

log = logging.getLogger(__name__)

RENDEZVOUS = "RendezvousReaderCount"
NEW_RUN_S = 10.0  # for a run that starts with the simulation to replace the last run's notice
JOIN_S = 5.0  # for readers to connect once the gate is open


class SimulationWriter(AdiosWriter):
    """An SST writer that waits only for a run that will come, and says when it does.

    It admits readers just before an output; see `workflow.streams.sst.gate`.

    Args:
        path: The stream.
        parameters: ADIOS2's parameters.
        waits_for_reader: Wait for a run that has disconnected and will return.
    """

    def __init__(
        self, path: Path | str, *, parameters: Mapping[str, str], waits_for_reader: bool
    ) -> None:
        self._name = Path(path).name
        self._run = RunStatusFile(path)
        self._is_alone = False  # it has said that it goes on without a run
        self._has_slow_reader = False  # which did not connect within JOIN_S
        expects_run = str(parameters.get(RENDEZVOUS)) != "0"
        # An empty step that admits readers must not become the one that late readers get.
        self._keeps_first_step = "FirstTimestepPrecious" in parameters
        notice = self._run.read()
        has_run_left = expects_run and notice is not None and not notice.returns
        if has_run_left:
            parameters = {**parameters, RENDEZVOUS: "0"}
        elif expects_run:
            self._log("waiting for a run to connect.")
        super().__init__(
            "SST",
            path,
            None,
            parameters=parameters,
            encoding="variable_based",
            waits_for_reader=waits_for_reader,
        )
        self._gate = Gate(path)
        if has_run_left:
            self._readers.known = True
            self._await_new_run()
        self._admit_waiting_readers()

    def close(self) -> None:
        if self._engine is not None:
            self._admit_waiting_readers()  # so that they see the end
        super().close()

    def _forget(self) -> None:
        super()._forget()
        if hasattr(self, "_gate"):  # unless the stream could not be opened
            self._gate.open()

    def _await_reader(self) -> None:
        self._admit_waiting_readers()
        is_alone = not self._readers.inside()
        if is_alone and self._waits_for_reader:
            self._await_return()
            is_alone = not self._readers.inside()
        if is_alone and not self._is_alone:
            notice = self._run.read()
            why = "no reader is connected" if notice is None else notice.why
            self._log(f"going on and discarding outputs, as {why}.")
        self._is_alone = is_alone

    def _await_new_run(self) -> None:
        self._log(f"its last run is over. Waiting {NEW_RUN_S:g} s for a new one.")
        until = time.monotonic() + NEW_RUN_S
        self._readers.await_reader(
            self.admit_readers, waits=lambda: time.monotonic() < until and not self._run_returns()
        )
        if not self._readers.inside():
            self._await_return()

    def _await_return(self) -> None:
        """Wait for as long as a run has announced that it returns."""
        notice = self._run.read()
        if notice is None or not notice.returns:
            return
        self._log(f"waiting, as {notice.why}. To go on without it, delete {self._run.file}")
        self._is_alone = False
        self._gate.open()
        waited_s = self._readers.await_reader(self.admit_readers, waits=self._run_returns)
        self._stats["no_reader_s"] += waited_s
        self._admit_waiting_readers()
        if self._readers.inside():
            self._log(f"a run has connected after {waited_s:.0f} s.")

    def _run_returns(self) -> bool:
        notice = self._run.read()
        return notice is not None and notice.returns

    def _admit_waiting_readers(self) -> None:
        """Admit the readers that wait at the gate, and leave it closed."""
        if self._keeps_first_step and not self._step:
            self._gate.try_to_close()
            return
        began = admitted_at = time.monotonic()
        while self._gate.has_waiting_readers() or not self._gate.try_to_close():
            self._gate.open()
            if self._has_slow_reader or time.monotonic() - began > JOIN_S:
                self._has_slow_reader = True  # an ordinary step will admit it
                return
            time.sleep(POLL_S)
            if time.monotonic() - admitted_at > ADMIT_S:
                self.admit_readers()
                admitted_at = time.monotonic()
        self._has_slow_reader = False

    def _log(self, text: str) -> None:
        log.warning("Billow stream %s: %s", self._name, text, extra=UNLISTED)
