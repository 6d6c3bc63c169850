"""Average gradients along a ring, grid or mesh schedule, with optional compression.

Partial sums travel in float64, which makes the mean independent of the schedule; see
learners/reducers/averager.py for the limit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.peers.transport import ExchangeFailed, Transport
from learners.reducers.averager import Averager
from learners.reducers.compression import SparseChunk, sparsify, split_chunks, to_dense
from learners.reducers.mixing import euclidean_norm
from workflow.averaging.blocks import NOT_FINITE, Contribution, StepReport
from workflow.averaging.plans import AllReducePlan, Hop, after_round
from workflow.protocols import Compression
from workflow.types import Array


class ScheduledAllReduce:
    """Runs one learner's share of a plan. The plan's members are in rank order."""

    def __init__(
        self,
        transport: Transport,
        plan: AllReducePlan,
        *,
        size: int,
        compression: Compression | None,
    ) -> None:
        self._transport, self._plan, self._size = transport, plan, size
        self._compression = compression
        self._ranks = {cell: rank for rank, cell in enumerate(plan.members)}
        self._cell = plan.members[transport.group.rank]
        self._rounds = [
            (max(len(hop.way) for hop in hops) - 1, [hop for hop in hops if self._cell in hop.way])
            for hops in plan.rounds
        ]
        adding = [i + 1 for i, hops in enumerate(plan.rounds) if any(hop.adds for hop in hops)]
        self._summing = max(adding, default=0)  # later rounds only distribute finished chunks

    def mean(
        self,
        step: int,
        inputs: Sequence[Contribution],
        own: Mapping[str, Tensor],
        carried: dict[str, Any],
        report: StepReport,
    ) -> Tensor:
        """Return the mean of all gradients, and update the compression state in `carried`."""
        total, before = np.zeros(self._size), dict(carried)
        for name, part, _ in (one for one in inputs if one.name in own):
            values = own[name].numpy()
            report.norms[name] = euclidean_norm(values)
            if not np.isfinite(report.norms[name]):
                raise ExchangeFailed(NOT_FINITE)
            if self._compression is not None:
                key = f"compression/{part}"
                values, report.density[name], carried[key] = sparsify(
                    self._compression, values, before[key], step=step
                )
            total += values
        pieces: list[Any] = np.array_split(total, self._plan.pieces)
        if self._compression is not None:
            places = np.flatnonzero(total)
            pieces = split_chunks(places, total[places], size=self._size, pieces=len(pieces))
        pieces = self._run(self._rounds[: self._summing], pieces)
        pieces = self._run(self._rounds[self._summing :], [_divide(p, len(inputs)) for p in pieces])
        dense = [to_dense(p) if isinstance(p, SparseChunk) else p for p in pieces]
        update = np.concatenate(dense, dtype=np.float32)
        report.norm = euclidean_norm(update)
        return torch.from_numpy(update)

    def _run(self, rounds: Sequence[tuple[int, Sequence[Hop]]], pieces: list[Any]) -> list[Any]:
        cell, add = self._cell, Averager().add
        for legs, hops in rounds:
            held = {hop: pieces[hop.piece] for hop in hops}
            for leg in range(legs):  # relays forward what they received in the previous leg
                links = {hop: hop.way[leg : leg + 2] for hop in hops if leg + 1 < len(hop.way)}
                send = [(b, held[hop]) for hop, (a, b) in links.items() if a == cell]
                receive = {hop: (a, held[hop]) for hop, (a, b) in links.items() if b == cell}
                held |= zip(receive, self._chunks(send, [*receive.values()]), strict=True)
            arrived = {hop: value for hop, value in held.items() if hop.way[-1] == cell}
            pieces = after_round(cell, pieces, arrived, lambda _, values: add(values)[1])
        return pieces

    def _chunks(
        self, send: Sequence[tuple[int, Any]], like: Sequence[tuple[int, Any]]
    ) -> Sequence[Any]:
        """Send (cell, chunk) pairs, and return chunks of the given kinds from the given cells."""
        if self._compression is None:
            return self._arrays(send, [(cell, np.empty_like(chunk)) for cell, chunk in like])
        counts = self._arrays(
            [(cell, np.array([len(chunk.places)])) for cell, chunk in send],
            [(cell, np.empty(1, np.int64)) for cell, _ in like],
        )
        arrays = self._arrays(
            [(cell, a) for cell, c in send for a in (c.places.astype(np.int32), c.values)],
            [
                (cell, np.empty(min(count[0], chunk.size), dtype))
                for (cell, chunk), count in zip(like, counts, strict=True)
                for dtype in (np.int32, chunk.values.dtype)
            ],
        )
        return [
            SparseChunk(size=chunk.size, places=arrays[2 * i], values=arrays[2 * i + 1])
            for i, (_, chunk) in enumerate(like)
        ]

    def _arrays(
        self, send: Sequence[tuple[int, Array]], receive: Sequence[tuple[int, Array]]
    ) -> list[Array]:
        sides: list[dict[int, list[Tensor]]] = [defaultdict(list), defaultdict(list)]
        for side, pairs in zip(sides, (send, receive), strict=True):
            for cell, array in pairs:
                side[self._ranks[cell]].append(torch.from_numpy(array))
        self._transport.start(*sides)()
        return [array for _, array in receive]


def _divide(chunk: Any, count: int) -> Any:
    if isinstance(chunk, SparseChunk):
        return SparseChunk(
            size=chunk.size, places=chunk.places, values=_divide(chunk.values, count)
        )
    return (chunk / count).astype(np.float32)
