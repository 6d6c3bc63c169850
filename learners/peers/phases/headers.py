"""The numbers that each rank sends to all others along with its aggregated chunks.

    [ checksum | failure | losses | squared norms | shares | unusable gradients, as bits ]

Losses and norms are those of the gradients that the rank sends. *Shares* are summed over the ranks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from learners.peers.phases.aggregation import NO_FINDING, Finding, Owners
from workflow.averaging.blocks import Contribution
from workflow.data.types import Array

CHECKSUM, FAILURE, FIRST_LOSS = range(3)
WORD_BITS = 64


class Headers(NamedTuple):
    """What all ranks have stated."""

    checksums: list[float]  # of the weights, by rank
    losses: list[float]  # by gradient
    squares: list[float]
    shares: Array
    findings: dict[Owners, Finding]


class HeaderFormat:
    """The layout for the gradients of one step, with so many `shares`."""

    def __init__(self, inputs: Sequence[Contribution], shares: int) -> None:
        self._senders = np.array([gradient.ranks[0] for gradient in inputs], int)
        order = np.argsort(self._senders, kind="stable")
        slots = np.empty_like(order)  # the place of each gradient among those of its sender
        slots[order] = np.arange(len(order)) - self._senders[order].searchsorted(
            self._senders[order]
        )
        most = 1 + int(slots.max(initial=0))
        self._losses = FIRST_LOSS + slots
        self._squares = self._losses + most
        self._shares = slice(FIRST_LOSS + 2 * most, FIRST_LOSS + 2 * most + shares)
        self._words = math.ceil(len(inputs) / WORD_BITS)

    def pack(
        self,
        rank: int,
        *,
        checksum: float,
        losses: Sequence[float],
        squares: Sequence[float],
        shares: Array,
        finding: Finding,
    ) -> Array:
        """Return a rank's header, given its losses and squares among those of all gradients."""
        header = np.zeros(self._shares.stop + self._words)
        header[CHECKSUM] = checksum
        header[FAILURE] = bool(finding.failure)
        for position in np.flatnonzero(self._senders == rank).tolist():
            header[self._losses[position]] = losses[position]
            header[self._squares[position]] = squares[position]
        header[self._shares] = shares
        if finding.unusable:
            flags = np.zeros(self._words * WORD_BITS, bool)
            flags[[*finding.unusable]] = True
            header[self._shares.stop :] = np.packbits(flags).view(np.float64)
        return header

    def unpack(self, table: Array, groups: Iterable[Owners]) -> Headers:
        """Read all headers (ranks, n). The findings are those of each group's first aggregator."""
        bits = np.ascontiguousarray(table[:, self._shares.stop :]).view(np.uint8)
        stated = {}
        for rank in np.flatnonzero(bits.any(axis=1) | (table[:, FAILURE] != 0)).tolist():
            flags = np.unpackbits(bits[rank], count=len(self._senders))
            unusable = frozenset(np.flatnonzero(flags).tolist())
            stated[rank] = Finding(unusable, "rule" if table[rank, FAILURE] else "")
        with np.errstate(invalid="ignore", over="ignore"):
            shares = table[:, self._shares].sum(axis=0)
        return Headers(
            checksums=table[:, CHECKSUM].tolist(),
            losses=table[self._senders, self._losses].tolist(),
            squares=table[self._senders, self._squares].tolist(),
            shares=shares,
            findings={owners: stated.get(owners[0], NO_FINDING) for owners in groups},
        )
