"""Sum the Gram matrices of all stripes, for a rule that compares whole gradients.

A *stripe* is the chunks with the same index, one from each bucket. The lower triangles of the
stripes' matrices are summed like gradients, so a rank sends O(k²) numbers for k gradients:

1. A stripe's sender cuts its triangle into one piece per aggregator, and sends each piece to as
   many aggregators as a stripe has. The stripe's other aggregators get the whole triangle, and
   compare it with their own.
2. A piece's first aggregator sends its sum to all ranks, and the others compare that with their
   own. Those who checked a triangle send checksums of its pieces to the pieces' aggregators.

The stripes are added in their order, so the sum does not depend on who aggregates.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import reduce
from itertools import product

import google_crc32c
import numpy as np

from learners.peers.agreement import Mailbox
from learners.peers.phases.aggregation import Owners
from learners.peers.transport import Exchanges, Transport
from workflow.averaging.blocks import Claim, ClaimKind
from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array

ROUNDING = 1e-11  # of the product of two norms; other processors add in another order


class GramSum:
    """Sums matrices of one size, for one division of the work.

    Args:
        transport: The connections to the group.
        mailboxes: For the two exchanges.
        stripes: The aggregators of each, by its index.
        aggregators: All of them.
        gradients: The number of gradients, k.
    """

    def __init__(
        self,
        transport: Transport,
        mailboxes: Sequence[Mailbox],
        stripes: Mapping[int, Owners],
        aggregators: Sequence[int],
        gradients: int,
    ) -> None:
        self.gradients = gradients
        self._rank = rank = transport.group.rank
        self._ranks = range(transport.group.size)
        self._mailboxes = mailboxes
        self._stripes = stripes = dict(sorted(stripes.items()))
        self._aggregators = aggregators
        self._places = {aggregator: place for place, aggregator in enumerate(aggregators)}
        self._sent = [index for index, owners in stripes.items() if owners[0] == rank]
        self._checked = [index for index, owners in stripes.items() if rank in owners[1:]]
        self._replicas = max(map(len, stripes.values()))
        self._lower = np.flatnonzero(np.tri(gradients))  # its places in a matrix
        places = np.zeros((gradients, gradients), int)
        places.flat[self._lower] = np.arange(len(self._lower))
        self._symmetric = np.maximum(places, places.T)  # those of a matrix in its triangle
        self._piece = math.ceil(len(self._lower) / len(aggregators))  # its length
        self._triangle = self._piece * len(aggregators)  # the same, with padding
        # Each aggregator sums the piece with its own place, and those before it.
        self._summed = np.subtract.outer(np.arange(len(aggregators)), np.arange(self._replicas))
        self._window = self._replicas * self._piece if rank in self._places else 0
        self._plan_triangles()
        self._plan_sums()

    def __call__(self, own: Mapping[int, Array]) -> Exchanges[Array]:
        """Return the Gram matrix (k, k), given the lower triangles of this rank's stripes."""
        self._own = {index: self._packed(matrix) for index, matrix in own.items()}
        outgoing = np.concatenate([[], *(self._own[index] for index in self._sent)])[self._order]
        arrived, _ = yield from self._mailboxes[0](outgoing, *self._triangle_routes)
        self._windows = arrived.take(self._windows_at)  # by stripe
        self._announced = {index: self._own[index] for index in self._sent}
        for index, first in zip(self._checked, self._triangles_at, strict=True):
            self._announced[index] = arrived[first : first + self._triangle]
        self._refused = {i for i in self._checked if not self._is_close(i, own[i].diagonal())}
        with np.errstate(invalid="ignore", over="ignore"):  # a sender may announce anything
            sums = reduce(np.add, self._windows).reshape(self._replicas, -1)

        self._vouched = [_checksums(self._windows_of(self._announced[i])) for i in self._checked]
        outgoing = np.zeros((len(self._aggregators) + 1, self._piece + len(self._checked)))
        outgoing[:, : len(sums[0])] = sums[0]
        outgoing[:-1, self._piece :] = np.transpose(self._vouched)
        arrived, _ = yield from self._mailboxes[1](outgoing.ravel(), *self._sum_routes)
        self._pieces = arrived.take(self._sums_at)
        self._expected_pieces = self._pieces.copy()
        if self._rank in self._places:
            self._expected_pieces[self._summed[self._places[self._rank]]] = sums
        self._checksums = arrived[self._checksums_at]
        self._expected_checksums = _checksums(self._windows)[self._checksums_of]
        return self._unpacked(self._pieces)

    def agrees(self) -> bool:
        """Return whether the last sum has passed all checks that this rank can make."""
        same_sums = self._pieces.tobytes() == self._expected_pieces.tobytes()
        same_windows = np.array_equal(self._checksums, self._expected_checksums)
        return same_sums and same_windows and not self._refused

    def claims(self) -> dict[Claim, str]:
        """Hash all versions that this rank knows of each message of the last sum."""
        count = len(self._aggregators)
        versions: dict[Claim, list[Array]] = {}
        summed = self._summed[self._places[self._rank]] % count if self._window else []
        for (index, owners), window in zip(self._stripes.items(), self._windows, strict=True):
            triangles = [self._announced[index]] if index in self._own else []
            triangles += [self._own[index]] if index in self._refused else []
            received = dict(zip(summed, window.reshape(-1, self._piece), strict=True))
            for place in range(count):
                known = [triangle.reshape(count, -1)[place] for triangle in triangles]
                known += [received[place]] if place in received else []
                versions[Claim(ClaimKind.GRAM, owners, index * count + place)] = known
        for place, aggregator in enumerate(self._aggregators):
            known = [self._pieces[place], self._expected_pieces[place]]
            versions[Claim(ClaimKind.GRAM_SUM, (aggregator,))] = known
        versions |= self._versions_of_checksums()
        return {claim: _digest(known, self._rank) for claim, known in versions.items()}

    def _versions_of_checksums(self) -> dict[Claim, list[Array]]:
        """Return those that each aggregator has sent to each, and what this rank expected."""
        versions: dict[Claim, list[Array]] = {}
        for sender, receiver in product(self._aggregators, repeat=2):
            known = []
            if receiver == self._rank:
                is_its = self._checksums_from == sender
                known = [self._checksums[is_its], self._expected_checksums[is_its]]
            elif sender == self._rank:
                known = [np.array([one[self._places[receiver]] for one in self._vouched])]
            versions[Claim(ClaimKind.GRAM_SUM, (sender,), 1 + receiver)] = known
        return versions

    # ------------------------------------------------------------ who sends what

    def _plan_triangles(self) -> None:
        """For each stripe that it sends, a rank's message has a window and any whole triangle."""
        positions = np.arange(len(self._sent) * self._triangle).reshape(-1, self._triangle)
        windows = [*map(self._windows_of, positions)]
        messages = []
        for peer in self._ranks:
            parts = [positions[:0, 0]]
            for slot, index in enumerate(self._sent):
                if peer in self._places:
                    parts.append(windows[slot][self._places[peer]])
                if peer in self._stripes[index][1:]:
                    parts.append(positions[slot])
            messages.append(np.concatenate(parts))
        self._order = np.concatenate(messages)
        ends = np.cumsum([*map(len, messages)]).tolist()
        spans = [(end - len(message), end) for message, end in zip(messages, ends, strict=True)]

        sizes = [0 for _ in self._ranks]
        starts = {}
        received = 0
        for index in sorted(self._stripes, key=lambda index: self._stripes[index][0]):
            size = self._window + (self._triangle if index in self._checked else 0)
            starts[index] = received
            received += size
            sizes[self._stripes[index][0]] += size
        self._windows_at = np.add.outer([starts[i] for i in self._stripes], np.arange(self._window))
        self._triangles_at = [starts[index] + self._window for index in self._checked]
        self._triangle_routes = spans, sizes

    def _plan_sums(self) -> None:
        """An aggregator's message has its sum and, for an aggregator, its checksums."""
        width = self._piece + len(self._checked)
        spans = [(0, 0) for _ in self._ranks]
        if self._rank in self._places:
            last_row = len(self._aggregators) * width
            spans = [(last_row, last_row + self._piece) for _ in self._ranks]
            for peer, place in self._places.items():
                spans[peer] = place * width, (place + 1) * width

        checked_by: list[list[int]] = [[] for _ in self._ranks]  # the positions of the stripes
        for position, owners in enumerate(self._stripes.values()):
            for owner in owners[1:] if self._rank in self._places else ():
                checked_by[owner].append(position)
        sizes = [
            self._piece + len(checked_by[peer]) if peer in self._places else 0
            for peer in self._ranks
        ]
        starts = np.cumsum([0, *sizes])
        self._sums_at = np.add.outer(starts[[*self._aggregators]], np.arange(self._piece))
        self._checksums_of = [position for positions in checked_by for position in positions]
        self._checksums_from = np.repeat(self._ranks, [*map(len, checked_by)])
        self._checksums_at = [
            starts[peer] + self._piece + i
            for peer, positions in enumerate(checked_by)
            for i in range(len(positions))
        ]
        self._sum_routes = spans, sizes

    def _windows_of(self, triangle: Array) -> Array:
        """Return the pieces that each aggregator sums, as one row."""
        count = len(self._aggregators)
        return triangle.reshape(count, -1)[self._summed].reshape(count, -1)

    # ------------------------------------------------------------ the values

    def _packed(self, matrix: Array) -> Array:
        """A gradient that is not finite gets zeros. Its aggregators report it as unusable."""
        triangle = np.zeros(self._triangle)
        triangle[: len(self._lower)] = matrix.take(self._lower)
        triangle[~np.isfinite(triangle)] = 0.0
        return triangle

    def _unpacked(self, pieces: Array) -> Array:
        return pieces.take(self._symmetric)

    def _is_close(self, index: int, squares: Array) -> bool:
        announced, own = self._announced[index], self._own[index]
        if np.array_equal(announced, own):
            return True
        norms = np.sqrt(np.nan_to_num(squares, posinf=0.0))
        allowed = self._packed(ROUNDING * np.outer(norms, norms))
        return bool((np.abs(announced - own) <= allowed).all())


def _checksums(rows: Array) -> Array:
    return np.array([*map(google_crc32c.value, rows)], np.float64)


def _digest(versions: Sequence[Array], rank: int) -> str:
    """A rank that has seen two versions differs from all others, even if they saw the same two."""
    if len({values.tobytes() for values in versions}) > 1:
        return digest_of({}, label=f"rank {rank} has seen several")
    return digest_of({"values": versions[0]}) if versions else ""
