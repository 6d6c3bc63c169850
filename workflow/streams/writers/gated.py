"""The engine of a `billow.Writer`, which runs in its helper process and admits late readers."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

from workflow.streams.openpmd.schema import Layout
from workflow.streams.sst.contact import Contact, contact_name
from workflow.streams.sst.gate import Gate
from workflow.streams.sst.presence import ADMIT_S, POLL_S, contact_text
from workflow.streams.sst.routes import has_connection
from workflow.streams.writers.adios import AdiosWriter

JOIN_S = 5.0  # for readers to connect once the gate is open


class GatedWriter(AdiosWriter):
    """An SST writer that chooses when it admits readers; see `workflow.streams.sst.gate`.

    An empty step admits them before the output. Another program's reader would not understand such
    a step, so while one is connected, an output admits them, and they do not get that step.

    `stats` also has `has_reader`, which is 1 if a reader is connected or assumed to be.
    """

    def __init__(self, path: Path | str, *, parameters: Mapping[str, str]) -> None:
        super().__init__("SST", path, None, parameters=parameters, encoding="variable_based")
        text = contact_text(Path(contact_name(path) + ".sst"))
        self._contact = Contact(path=str(path), text=text)
        self._gate = Gate(path)
        self._keeps_first_step = "FirstTimestepPrecious" in parameters
        self._has_slow_reader = False  # which did not connect within JOIN_S
        self._output_admits = False  # whether a request waits for the next output
        self.admit_readers()

    def put_layout(self, layout: Layout, *, date: str | None = None) -> None:
        super().put_layout(layout, date=date)
        if self._output_admits:
            time.sleep(ADMIT_S)  # for the reader to leave the gate
        self.admit_readers()

    def admit_readers(self) -> None:
        """Admit the readers that wait at the gate, and leave it closed if they are quick enough."""
        self._output_admits = False
        if not self._has_joining_reader():
            self._has_slow_reader = False
            return
        others = max(0, self._count_unknown_connections())
        needs_output = others > 0 or (self._keeps_first_step and not self._step)
        until = time.monotonic() + (0.0 if self._has_slow_reader else JOIN_S)
        while self._has_joining_reader():
            self._gate.open()
            time.sleep(POLL_S)
            unknown = self._count_unknown_connections()
            has_request = self._gate.count_requests(self._contact) > 0 and unknown >= others
            if has_request and needs_output:
                time.sleep(0.0 if self._has_slow_reader else ADMIT_S)  # it follows the connection
                self._output_admits = True
                return
            if unknown <= 0 and not needs_output:
                super().admit_readers()
            if time.monotonic() > until:
                self._has_slow_reader = True  # a later step will admit it
                return

    def _has_joining_reader(self) -> bool:
        """Close the gate unless there is one. Status files also show it if locks do not."""
        is_at_gate = self._gate.has_waiting_readers() or not self._gate.try_to_close()
        return is_at_gate or self._readers.coming()

    def _count_unknown_connections(self) -> int:
        """Count other programs' readers, less those of Billow's that are about to connect."""
        requests = self._gate.count_requests(self._contact)  # one may end during the listing
        unlisted = self._readers.count_unlisted_connections(self._contact.text)
        return unlisted - max(requests, self._gate.count_requests(self._contact))

    def has_reader(self) -> bool:
        return self._output_admits or self._readers.inside()

    def is_connected(self) -> bool:
        return has_connection(self._contact.text)

    def stats(self) -> Mapping[str, float]:
        return {**super().stats(), "has_reader": float(self.has_reader())}
