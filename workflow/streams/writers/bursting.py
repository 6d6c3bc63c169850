"""Publish the bursts of a `billow.Writer`, and repeat those that a run has missed."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from workflow.streams.openpmd import bursts
from workflow.streams.openpmd.schema import Layout
from workflow.streams.sst.tuning import open_sockets
from workflow.streams.writers.gated import GatedWriter

QUEUED_STEPS = 4  # more than SST's queue holds, with the step that waits for room in it
KEPT_STEPS = 2 * QUEUED_STEPS  # also those that a run has read, but not saved


class BurstWriter(GatedWriter):
    """Puts several small outputs into one step, while all readers are Billow's.

    The latest small outputs are kept, because SST discards its queue when a reader leaves. Readers
    that replace all earlier ones get those again that their run lacks.
    """

    def __init__(self, path: Path | str, *, parameters: Mapping[str, str]) -> None:
        super().__init__(path, parameters=parameters)
        self._own_sockets: set[tuple[int, int]] | None = None  # when all readers were Billow's
        self._form = Layout(iteration=0, hosts=(), boxes=0)  # that followers refer to
        self._kept: deque[list[bursts.Follower]] = deque(maxlen=KEPT_STEPS)
        self._receivers: set[object] = set()  # the readers of the last step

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
        while missed := self._take_requests():
            self.skip(-sum(map(len, missed)))
            for followers in missed:
                if self._receivers.isdisjoint(self._readers.requests()):
                    self.skip(len(followers))  # they have left, and any others need earlier ones
                else:
                    self._put_burst(followers)

    def _take_requests(self) -> list[list[bursts.Follower]]:
        """Note who the readers are. If all are new, return the kept outputs that they ask for."""
        requests = self._readers.requests()
        are_new = self._receivers.isdisjoint(requests)
        self._receivers = set(requests)
        received = [after for after in requests.values() if after is not None]
        are_asking = bool(received) and len(received) == len(requests)
        if not (are_new and are_asking and self._has_only_own_readers()):
            return []
        missed = ([one for one in step if one.iteration > max(received)] for step in self._kept)
        return [followers for followers in missed if followers]

    def has_bursts_in_transit(self) -> bool:
        """Return whether the readers may lack a kept step of several outputs."""
        return any(len(step) > 1 for step in self._kept)

    def flush(self) -> None:
        """Wait until the readers have passed the kept steps, or have left.

        SST does not say which steps were read, so empty steps push them out of its queue.
        """
        have_left = not self.has_reader()
        if self._receivers and self._has_only_own_readers():  # their status files may be gone
            for _ in range(QUEUED_STEPS):
                self._put_empty_step()
            have_left = self._receivers.isdisjoint(self._readers.requests())
        if not have_left:
            self._kept.clear()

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
