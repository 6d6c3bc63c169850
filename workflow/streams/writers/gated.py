"""The engine of a `billow.Writer`, which runs in its helper process and admits late readers."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.schema import Layout
from workflow.streams.sst.contact import Contact, contact_name
from workflow.streams.sst.gate import Gate
from workflow.streams.sst.presence import ADMIT_S, POLL_S, contact_text
from workflow.streams.sst.tuning import open_sockets
from workflow.streams.writers.adios import AdiosWriter

JOIN_S = 5.0  # for readers to connect once the gate is open
KEPT_STEPS = 4  # more than SST's queue holds, with the step that waits for room in it


class GatedWriter(AdiosWriter):
    """An SST writer that admits readers only at an output; see `workflow.streams.sst.gate`.

    An empty step admits them before the output. Another program's reader would not understand such
    a step, so while one is connected, the output itself admits them, and they miss it.

    The latest small outputs are kept, because SST discards its queue when a reader leaves. Readers
    that replace all earlier ones get those again that their run lacks.

    `stats` also has `has_reader`, which is 1 if a reader is connected or assumed to be.
    """

    def __init__(self, path: Path | str, *, parameters: Mapping[str, str]) -> None:
        super().__init__("SST", path, None, parameters=parameters, encoding="variable_based")
        text = contact_text(Path(contact_name(path) + ".sst"))
        self._contact = Contact(path=str(path), text=text)
        self._gate = Gate(path)
        self._keeps_first_step = "FirstTimestepPrecious" in parameters
        self._has_slow_reader = False  # which did not connect within JOIN_S
        self._own_sockets: set[tuple[int, int]] | None = None  # when all readers were Billow's
        self._output_admits = False  # whether a request waits for the next output
        self._form = Layout(iteration=0, hosts=(), boxes=0)  # that followers refer to
        self._kept: deque[list[bursts.Follower]] = deque(maxlen=KEPT_STEPS)
        self._receivers: set[object] = set()  # the readers of the last step
        self.admit_readers()

    def put_first(self, layout: Layout) -> None:
        """Publish an output of a new form."""
        self.resend()
        self._kept.clear()
        self.put_layout(layout)
        # Attributes outlast their step, and any array would keep the call's memory in use.
        self._form = replace(layout, variables={}, attributes={}, varying={})

    def put_followers(self, followers: Sequence[bursts.Follower]) -> None:
        """Publish outputs like the last one. Their arrays are not used afterwards."""
        self.resend()
        self._put_burst(followers)
        if followers[0].nbytes <= bursts.MOST_BYTES // 2:
            self._kept.append([follower.copy() for follower in followers])

    def put_gap(self, outputs: int) -> None:
        """Count outputs that the simulation has discarded."""
        if outputs:
            self.resend()
            self._kept.clear()
            self.skip(outputs)

    def resend(self) -> None:
        """If all readers are new, publish the kept outputs that they ask for."""
        requests = self._readers.requests()
        are_new = self._receivers.isdisjoint(requests)
        self._receivers = set(requests)
        received = [after for after in requests.values() if after is not None]
        are_asking = bool(received) and len(received) == len(requests)
        if not (are_new and are_asking and self._has_only_own_readers()):
            return
        missed = [[one for one in step if one.iteration > max(received)] for step in self._kept]
        self.skip(-sum(map(len, missed)))
        for followers in filter(None, missed):
            self._put_burst(followers)

    def _put_burst(self, followers: Sequence[bursts.Follower]) -> None:
        """Publish outputs in one step or, if another program reads them, in one each."""
        first, later = followers[0].after(self._form), followers[1:]
        if later and self._has_only_own_readers():
            self.put_layout(bursts.join(first, later))
            self.skip(len(later))
            return
        self.put_layout(first)
        for follower in later:
            self.put_layout(follower.after(first))

    def _has_only_own_readers(self) -> bool:
        """Listing the connections is slow, so that is repeated only if there are other sockets."""
        sockets = open_sockets()
        if sockets != self._own_sockets and self._count_unknown_connections() == 0:
            self._own_sockets = sockets
        return self._readers.known and sockets == self._own_sockets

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
        unlisted = self._readers.count_unlisted_connections(self._contact.text)
        return unlisted - self._gate.count_requests(self._contact)

    def has_reader(self) -> bool:
        return self._output_admits or self._readers.inside()

    def stats(self) -> Mapping[str, float]:
        return {**super().stats(), "has_reader": float(self.has_reader())}
