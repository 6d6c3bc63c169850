"""Publish the outputs of a `billow.Writer`, and repeat those that a reader asks for."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from workflow.streams.backpressure import queue_limit
from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.bursts import Follower
from workflow.streams.openpmd.schema import Layout
from workflow.streams.writers.gated import JOIN_S, GatedWriter
from workflow.system.sockets import open_sockets

BESIDE_QUEUE = 2  # steps: one waits for room in SST's queue, and one follows a reader's departure
READ_STEPS = 4  # of small outputs, which a run has read but may lose with a reader
LONGEST_QUEUE = 256  # steps that are kept of an unbounded one


class _Step(NamedTuple):
    """Outputs that are published together.

    Attributes:
        first: The number of the first.
        form: The first output of their kind. It has arrays only if it is this step's output.
        followers: Otherwise, the outputs.
    """

    first: int
    form: Layout
    followers: Sequence[Follower] = ()

    @property
    def end(self) -> int:
        return self.first + max(1, len(self.followers))

    @property
    def nbytes(self) -> int:
        return self.form.nbytes + sum(follower.nbytes for follower in self.followers)

    def single(self, least: int = 0) -> _Step:
        """Return a step of only its first output with this number or a later one."""
        place = max(0, least - self.first)
        return _Step(self.first + place, self.form, self.followers[place : place + 1])


class BurstWriter(GatedWriter):
    """Numbers the outputs, and puts several small ones into a step while all readers are Billow's.

    SST discards its queue when a reader leaves, so the latest steps are kept, up to `kept_bytes`.
    They are published again for a new reader that asks for them. Billow's other readers skip them.
    """

    def __init__(self, path: Path | str, *, parameters: Mapping[str, str], kept_bytes: int) -> None:
        super().__init__(path, parameters=parameters)
        self._own_sockets: set[tuple[int, int]] | None = None  # when all readers were Billow's
        self._queued_steps = (queue_limit(parameters, 2) or LONGEST_QUEUE) + BESIDE_QUEUE
        self._kept_bytes = kept_bytes
        self._kept: deque[_Step] = deque()
        self._outputs = 0
        self._form = Layout(iteration=0, hosts=(), boxes=0)  # that new followers refer to
        self._defined: object = None  # the attributes of a form, as the engine has them
        self._receivers: set[object] = set()  # the readers of the last step

    def put_first(self, layout: Layout) -> None:
        """Publish an output of a new form. Its arrays must not change afterwards."""
        self._form = replace(layout, variables={})
        self._put_new(_Step(self._outputs, layout))

    def put_followers(self, followers: Sequence[Follower]) -> None:
        """Likewise for outputs like the last one."""
        if followers[0].nbytes <= bursts.MOST_BYTES:  # or each would keep a descriptor in use
            followers = [follower.copy() for follower in followers]
        self._put_new(_Step(self._outputs, self._form, followers))

    def skip(self, iterations: int) -> None:
        """Count outputs that were discarded unwritten, so that readers know of the gap."""
        self._outputs += iterations

    def _put_new(self, step: _Step) -> None:
        self._kept.append(step)
        self.publish_due()
        most = self._queued_steps + READ_STEPS * (step.nbytes <= bursts.MOST_BYTES)
        while len(self._kept) > most or sum(one.nbytes for one in self._kept) > self._kept_bytes:
            self._kept.popleft()

    def publish_due(self) -> None:
        """Publish the kept outputs that are new, or that new readers ask for."""
        wanted = self._outputs
        while True:
            self._admit_by_repeat()
            requests = self._readers.requests()
            self._readers.known |= bool(requests)  # also if another program was the first reader
            new = [requests[reader] for reader in requests.keys() - self._receivers]
            self._receivers = set(requests)
            wanted = min([wanted, *(number for number in new if number is not None)])
            wanted = wanted if requests else self._outputs
            step = next((step for step in self._kept if step.end > wanted), None)
            if step is None:
                return
            if len(step.followers) > 1 and not self._has_only_own_readers():
                step = step.single(wanted)
            self._publish(step)
            wanted = step.end
            self._outputs = max(self._outputs, wanted)

    def _admit_by_repeat(self) -> None:
        """Use the oldest output, as a reader that got a later one would skip those before it."""
        until = time.monotonic() + JOIN_S
        while self._output_admits and self._can_repeat() and time.monotonic() < until:
            self._publish(self._kept[0].single())

    def _can_repeat(self) -> bool:
        return bool(self._kept) and self._readers.is_request_coming()

    def has_outputs_in_transit(self) -> bool:
        """Return whether the readers may lack a kept step."""
        return bool(self._kept)

    def flush(self) -> None:
        """Wait until the readers have passed the kept steps, or have left.

        SST does not say which steps were read, so empty steps push them out of its queue. Another
        program's reader would fail on those, so beside one this does not wait.
        """
        have_left = not self.has_reader()
        if self._receivers and self._has_only_own_readers():  # their status files may be gone
            for _ in range(self._queued_steps):
                self._put_empty_step()
            present = self._readers.requests()
            have_left = not self.has_reader() or self._receivers.isdisjoint(present)
        if not have_left:
            self._kept.clear()

    def _publish(self, step: _Step) -> None:
        self._puts = step.first
        form = step.form
        if form.attributes is self._defined and step.followers:  # they outlast their step
            form = replace(form, attributes={}, varying={})
        self._defined = step.form.attributes
        if not step.followers:
            self.put_layout(form)
            return
        first, later = step.followers[0].after(form), step.followers[1:]
        self.put_layout(bursts.join(first, later) if later else first)

    def _has_only_own_readers(self) -> bool:
        """Listing the connections is slow, so that is repeated only if there are other sockets."""
        sockets = open_sockets()
        if sockets != self._own_sockets and self._count_unknown_connections() <= 0:
            self._own_sockets = sockets
        return self._readers.known and sockets == self._own_sockets

    def admit_while_idle(self) -> bool:
        """Admit readers if none is connected, and return whether one is then."""
        if self.has_reader() or not (self._has_only_own_readers() or self._can_repeat()):
            return False
        self.admit_readers()
        return self.has_reader()
