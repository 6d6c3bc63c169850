"""Apply the rule to the chunks that a rank aggregates, on the device that holds them."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from learners.peers.chunks import Chunk, ChunkAggregator, is_finite, put_update
from learners.reducers import tensors
from learners.reducers.angles import LARGE, SMALL
from learners.reducers.pairwise import mirrored
from learners.reducers.tensors import Rows
from learners.runtime.environment import gpu_products, torch_threads
from workflow.protocols import Rule
from workflow.types import Array

Owners = tuple[int, ...]
ChunkRows = Mapping[Chunk, Rows]  # that range of every gradient


class Finding(NamedTuple):
    """What an aggregator found in its chunks."""

    unusable: frozenset[int]  # positions of gradients
    failure: str = ""  # of the rule

    def merge(self, other: Finding) -> Finding:
        """Return the finding in both chunks."""
        return Finding(self.unusable | other.unusable, self.failure or other.failure)


NO_FINDING = Finding(frozenset())


class Task(NamedTuple):
    """One attempt to aggregate a step.

    Attributes:
        rule: The rule, fitted to the gradients that are used.
        used: The positions of those.
        quorum: With fewer, the aggregators only look for unusable gradients.
        results: The flat vector that receives this rank's chunks.
        first_buffer: Its first change of a buffer, or None if the rule need not protect any.
    """

    rule: Rule
    used: Sequence[int]
    quorum: int
    results: Tensor
    first_buffer: int | None

    def buffers_in(self, chunk: Chunk) -> int | None:
        """See `protect_statistics`."""
        if self.first_buffer is None:
            return None
        return max(0, chunk.last - max(chunk.first, self.first_buffer))


class Aggregated(NamedTuple):
    """The result of a task.

    Attributes:
        findings: By the aggregators of the chunks.
        products: Within the chunks that this rank sends, those (k + 1, k + 1) of the used gradients
            and the update. If the Gram matrices are summed, only the last row.
    """

    findings: dict[Owners, Finding]
    products: Array | None


def aggregate_mean(rows: ChunkRows, task: Task, rank: int) -> Aggregated:
    """Take the mean on the host. A row that is not finite shows in it, which saves a pass."""
    findings: dict[Owners, Finding] = defaultdict(lambda: NO_FINDING)
    total = None
    for chunk, all_rows in rows.items():
        left_out = set(range(len(all_rows))).difference(task.used)
        unusable = {i for i in left_out if not is_finite(all_rows[i])}
        products = None
        failure = ""
        if len(task.used) >= task.quorum:
            used = [all_rows[i] for i in task.used]
            out = chunk.of(task.results)
            try:
                with np.errstate(invalid="ignore", over="ignore"):
                    products = ChunkAggregator()(
                        task.rule, used, out, buffers=task.buffers_in(chunk), measure=True
                    )
            except ValueError as e:
                failure = f"rule: {e}"
        if products is None:
            unusable.update(i for i in task.used if not is_finite(all_rows[i]))
        elif rank == chunk.owners[0]:
            total = products if total is None else total + products
        findings[chunk.owners] = findings[chunk.owners].merge(Finding(frozenset(unusable), failure))
    return Aggregated(dict(findings), total)


class RuleAggregator:
    """Applies any other rule to the rows of one step. The host waits once in each call.

    Args:
        rows: The chunks that this rank aggregates.
        rank: This rank.
        with_grams: Whether the rule needs the Gram matrices.

    Attributes:
        grams: The lower triangle (k, k) of each stripe's Gram matrix, by its index.
        scales: By the aggregators of the chunks, the norm against which rounding is judged.
    """

    def __init__(self, rows: ChunkRows, rank: int, *, with_grams: bool) -> None:
        self._rows = rows
        self._rank = rank
        self._with_grams = with_grams
        self.grams: dict[int, Array] = {}
        self.scales: dict[Owners, float] = {}
        self._squares: dict[Owners, Array] = defaultdict(float)  # type: ignore[arg-type]
        stripes = defaultdict(list)
        for chunk in rows:
            stripes[chunk.index, chunk.owners].append(chunk)
        with _exact_products():
            measured = _read([self._measure(chunks) for chunks in stripes.values()])
        for (index, owners), values in zip(stripes, measured, strict=True):
            if with_grams:
                self.grams[index] = values
            self._squares[owners] += values.diagonal() if with_grams else values
        self._unusable = {owners: self._not_finite(owners) for owners in self._squares}

    def __call__(self, task: Task) -> Aggregated:
        findings = {owners: Finding(unusable) for owners, unusable in self._unusable.items()}
        squares: dict[Owners, Tensor] = {}  # of the results
        products: list[Tensor] = []
        for owners, unusable in self._unusable.items():
            if unusable.intersection(task.used):
                findings[owners] = Finding(unusable, "rule: a gradient changed")
            elif len(task.used) >= task.quorum:
                try:
                    with _exact_products(), np.errstate(invalid="ignore", over="ignore"):
                        squares[owners] = self._reduce(task, owners, products)
                except ValueError as e:  # plug-ins may raise a plain ValueError
                    findings[owners] = Finding(unusable, f"rule: {e}")

        for owners, square in zip(squares, _read([*squares.values()]), strict=True):
            usual = np.median(self._squares[owners][[*task.used]])
            self.scales[owners] = math.sqrt(max(square, usual if usual < math.inf else 0.0))
            if not math.isfinite(square):
                why = f"rule: {task.rule} returned non-finite values"
                findings[owners] = findings[owners]._replace(failure=why)
        if not products:
            return Aggregated(findings, None)
        (total,) = _read([torch.stack(products).sum(0)])
        return Aggregated(findings, total if self._with_grams else mirrored(total))

    def _measure(self, chunks: Sequence[Chunk]) -> Tensor:
        """Return a stripe's Gram matrix, or else its squared norms, which may overflow."""
        measure = tensors.inner_products if self._with_grams else _squared_norms
        total = measure(self._rows[chunks[0]])
        for chunk in chunks[1:]:
            total += measure(self._rows[chunk])
        return total

    def _not_finite(self, owners: Owners) -> frozenset[int]:
        suspects = np.flatnonzero(~np.isfinite(self._squares[owners])).tolist()
        own = [rows for chunk, rows in self._rows.items() if chunk.owners == owners]
        return frozenset(i for i in suspects if not all(is_finite(rows[i]) for rows in own))

    def _reduce(self, task: Task, owners: Owners, products: list[Tensor]) -> Tensor:
        """Write the results of some chunks, and return their squared norm."""
        squares = self._squares[owners][[*task.used]]
        fits = ((squares == 0) | ((squares > SMALL) & (squares < LARGE))).all()
        dtype = torch.float32 if fits else torch.float64
        results = []
        for chunk in (chunk for chunk in self._rows if chunk.owners == owners):
            rows = _selected(self._rows[chunk], task.used)
            out = chunk.of(task.results)
            put_update(task.rule, rows, out, buffers=task.buffers_in(chunk))
            results.append(torch.linalg.vector_norm(out, dtype=torch.float64))
            if self._rank == owners[0] and self._with_grams:
                products.append(_products_with(out, rows, dtype))
            elif self._rank == owners[0]:
                products.append(_all_products(out, rows, dtype))
        return torch.stack(results).square().sum()


@contextmanager
def _exact_products() -> Iterator[None]:
    """Make the rounding independent of the settings that the model has."""
    with torch_threads(1), gpu_products(tf32=False):
        yield


def _read(alike: Sequence[Tensor]) -> Sequence[Array]:
    return [*torch.stack([*alike]).cpu().numpy()] if alike else []


def _selected(rows: Rows, positions: Sequence[int]) -> Rows:
    if len(positions) == len(rows):
        return rows
    return rows[[*positions]] if isinstance(rows, Tensor) else [rows[i] for i in positions]


def _squared_norms(rows: Rows) -> Tensor:
    if isinstance(rows, Tensor):
        return torch.linalg.vector_norm(rows, dim=1).double().square()  # type: ignore[no-any-return]
    return torch.stack([row @ row for row in rows]).double()


def _products_with(update: Tensor, rows: Rows, dtype: torch.dtype) -> Tensor:
    """Return the products (k + 1,) of the update with the rows and with itself."""
    matrix = rows if isinstance(rows, Tensor) else torch.stack([*rows])
    update = update.to(dtype)
    return torch.cat([matrix.to(dtype) @ update, (update @ update)[None]]).double()


def _all_products(update: Tensor, rows: Rows, dtype: torch.dtype) -> Tensor:
    """Return the lower triangle (k + 1, k + 1) of the products of the rows and the update."""
    joined = torch.cat([rows, update[None]]) if isinstance(rows, Tensor) else [*rows, update]
    return tensors.inner_products(joined, dtype)
