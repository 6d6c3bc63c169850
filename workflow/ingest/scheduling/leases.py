"""Let readers take several iterations in one call, without waiting for an assignment.

An assignment is a pure function of the boxes and the readers. While the readers stay the same, each
can therefore compute its own boxes. A *lease* allows it that for a number of iterations, and the
driver records them afterwards. Any change of the readers ends the leases, and iterations are
assigned one by one until all readers are in sync again.

On a live stream, a reader that fails loses its share of up to two leases, or of
`transforms.prefetch` iterations if those are more. A lease is so short that the largest share of
two is at most one iteration's boxes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction

from workflow.data.protocols import Assignment
from workflow.ingest import assignments
from workflow.ingest.messages import IterationInfo, Share, TransformRequest
from workflow.ingest.scheduling.dealing import Hosts
from workflow.ingest.scheduling.in_flight import InFlight
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.ingest.scheduling.readers import POLL_WAIT_S, Lease, ReaderState

LONGEST = 16  # iterations, if there are several readers
SOLE_BYTES = 2**26  # larger outputs get a call each, which frees the reader's buffer
LEASE_BYTES = 2**24  # that one of them may return; larger outputs take longer than their calls
WAIT_S_PER_READER, LONGEST_WAIT_S = 0.1, 2.0  # for the iterations of a lease to arrive


@dataclass(kw_only=True)
class SteadyDeal:
    """The latest iterations, as far as they were all assigned to the same readers.

    Attributes:
        hosts: Those of the readers.
        since: The position of the first iteration.
        until: That of the last.
        largest_share: Of the boxes of the last iteration that has any, for one reader.
        lists: The most replay servers that one request had samples for.
    """

    hosts: Hosts
    since: int
    until: int
    largest_share: Fraction = Fraction(1)
    lists: int = 1


class Leases:
    """Decides whether readers get leases, and how long these are.

    Args:
        in_flight: The iterations of the stream.
        assignment: The run's strategy. Only a built-in one is known to be pure.
        prefetch: The number of iterations that may wait for replay.
        backlog: Whether more may wait, so that there is room for two leases.
        timeout_s: The shortest time after which silence counts as a fault.
    """

    def __init__(
        self,
        in_flight: InFlight,
        assignment: Assignment,
        *,
        prefetch: int,
        backlog: bool,
        timeout_s: float,
    ) -> None:
        self._in_flight = in_flight
        self._assignment = assignment
        self._prefetch = prefetch
        self._longest = LONGEST if backlog else min(LONGEST, prefetch // 2)
        if type(assignment).__module__ != assignments.__name__:
            self._longest = 0
        self._longest_wait_s = min(LONGEST_WAIT_S, timeout_s / 2)
        self._deal: SteadyDeal | None = None
        self._burst_length = 1  # of the latest burst
        self._following = 0  # iterations of it that are yet to arrive

    def note_arrival(self, info: IterationInfo) -> None:
        if not self._following:
            self._burst_length = 1 + info.following
        self._following = info.following

    def note_deal(self, iteration: InFlightIteration, readers: Hosts) -> None:
        position = iteration.position
        if self._deal is None or self._deal.hosts != readers:
            self._deal = SteadyDeal(hosts=readers, since=position, until=position)
        self._deal.until = max(self._deal.until, position)
        if iteration.waiting:
            most_boxes = max(map(len, iteration.waiting.values()))
            self._deal.largest_share = Fraction(most_boxes, len(iteration.shards))

    def note_request(self, request: TransformRequest) -> None:
        if self._deal is not None:
            self._deal.lists = max(self._deal.lists, len(request.groups))

    def forget_deal(self) -> None:
        """Note that the stream is new, or that boxes were reassigned."""
        self._deal = None

    def of_sole_reader(self, reader: ReaderState) -> Lease | None:
        """Return a lease for all boxes of as many iterations as there is room for, if any."""
        in_flight = self._in_flight
        room = self._prefetch - len(in_flight.ready) - len(in_flight)
        if room <= 0 or not in_flight.allows_leases():
            return None
        room += self._burst_length - 1  # a burst counts as one iteration, and is in memory anyway
        length = min(room, 1 + SOLE_BYTES // max(1, in_flight.stored_bytes))
        return Lease(
            hosts={reader.name: reader.host},
            length=length,
            lists=len(self._in_flight.groups),
            slots=self._in_flight.usual_slots or 0,
            wait_s=POLL_WAIT_S,
        )

    def shared(self, readers: Mapping[str, ReaderState]) -> Lease | None:
        """Return the lease for each of several readers, or None if they need assignments."""
        in_flight = self._in_flight
        deal = self._deal
        if deal is None or not in_flight.allows_leases():
            return None
        fitting = LEASE_BYTES / max(1.0, float(in_flight.result_bytes * deal.largest_share))
        length = min(self._longest, len(readers) // 2, int(fitting))
        if not isinstance(self._assignment, assignments.Broadcast):  # which loses no box
            length = min(length, int(1 / (2 * deal.largest_share)))
        if length < 2 or not all(reader.is_steady() for reader in readers.values()):
            return None
        if deal.hosts != {name: reader.host for name, reader in readers.items()}:
            return None
        return Lease(
            hosts=deal.hosts,
            length=length,
            lists=deal.lists,
            slots=math.ceil((in_flight.usual_slots or 0) * deal.largest_share),
            wait_s=min(WAIT_S_PER_READER * len(readers), self._longest_wait_s),
            share=Share(self._assignment, deal.hosts, deal.lists),
            since=deal.since,
        )

    def length_for(self, reader: ReaderState, lease: Lease) -> int:
        """Return how many iterations a reader may take now, or 0 until a whole lease has room."""
        in_flight = self._in_flight
        assert self._deal is not None
        capacity = max(self._prefetch, 2 * lease.length)
        room = max(0, capacity - len(in_flight.ready) - len(in_flight))
        behind = max(0, self._deal.until - reader.position)
        if room >= lease.length:
            return lease.length
        return min(lease.length, behind)
