"""Publish the outputs of a `billow.Writer`, and repeat those that a reader asks for."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from workflow.streams.backpressure import queue_limit
from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.bursts import Follower
from workflow.streams.openpmd.schema import Layout
from workflow.streams.writers.gated import GatedWriter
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


class BurstWriter(GatedWriter):
    """Numbers the outputs, and puts several small ones into a step while all readers are Billow's.

    SST discards its queue when a reader leaves, so the latest steps are kept, up to `kept_bytes`.
    They are published again for a new reader that asks for them. The others skip them.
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
        self.resend()
        self._publish(step)
        self._outputs = step.end
        self._kept.append(step)
        most = self._queued_steps + READ_STEPS * (step.nbytes <= bursts.MOST_BYTES)
        while len(self._kept) > most or sum(one.nbytes for one in self._kept) > self._kept_bytes:
            self._kept.popleft()

    def resend(self) -> None:
        """Publish the kept steps that new readers ask for, as long as any reader is there."""
        wanted = self._outputs
        while True:
            requests = self._readers.requests()
            new = [requests[reader] for reader in requests.keys() - self._receivers]
            self._receivers = set(requests)
            wanted = min([wanted, *(number for number in new if number is not None)])
            step = next((step for step in self._kept if step.end > wanted), None)
            if step is None or not (requests and self._has_only_own_readers()):
                return
            self._publish(step)
            wanted = step.end

    def has_outputs_in_transit(self) -> bool:
        """Return whether the readers may lack a kept step."""
        return bool(self._kept)

    def flush(self) -> None:
        """Wait until the readers have passed the kept steps, or have left.

        SST does not say which steps were read, so empty steps push them out of its queue.
        """
        have_left = not self.has_reader()
        if self._receivers and self._has_only_own_readers():  # their status files may be gone
            for _ in range(self._queued_steps):
                self._put_empty_step()
            have_left = not self.has_reader() or self._receivers.isdisjoint(
                self._readers.requests()
            )
        if not have_left:
            self._kept.clear()

    def _publish(self, step: _Step) -> None:
        """Put outputs into one step or, if another program reads them, into one each."""
        self._puts = step.first
        form = step.form
        if form.attributes is self._defined and step.followers:  # they outlast their step
            form = replace(form, attributes={}, varying={})
        self._defined = step.form.attributes
        if not step.followers:
            self.put_layout(form)
            return
        first, later = step.followers[0].after(form), step.followers[1:]
        if later and self._has_only_own_readers():
            self.put_layout(bursts.join(first, later))
            return
        self.put_layout(first)
        for follower in later:
            self.put_layout(follower.after(first))

    def _has_only_own_readers(self) -> bool:
        """Listing the connections is slow, so that is repeated only if there are other sockets."""
        sockets = open_sockets()
        if sockets != self._own_sockets and self._count_unknown_connections() <= 0:
            self._own_sockets = sockets
        return self._readers.known and sockets == self._own_sockets

    def admit_while_idle(self) -> bool:
        """Admit readers if none is connected, and return whether one is then."""
        if self.has_reader() or not self._has_only_own_readers():
            return False
        self.admit_readers()
        return self.has_reader()
