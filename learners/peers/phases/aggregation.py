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

from learners.peers.chunks import Chunk, Stripe, is_finite, put_mean, put_update
from learners.reducers import tensors
from learners.reducers.angles import LARGE, SMALL, mirrored
from learners.reducers.tensors import Rows
from learners.runtime import devices
from learners.runtime.environment import gpu_products, torch_threads
from workflow.data.protocols import Rule
from workflow.data.types import Array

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
        return None if self.first_buffer is None else chunk.values_from(self.first_buffer)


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
            with np.errstate(invalid="ignore", over="ignore"):
                products = put_mean(used, chunk.of(task.results), buffers=task.buffers_in(chunk))
            if not np.isfinite(products).all():
                products, failure = None, f"rule: {task.rule} returned non-finite values"
        if products is None:
            unusable.update(i for i in task.used if not is_finite(all_rows[i]))
        elif rank == chunk.owners[0]:
            total = products if total is None else total + products
        findings[chunk.owners] = findings[chunk.owners].merge(Finding(frozenset(unusable), failure))
    return Aggregated(dict(findings), total)


class RuleAggregator:
    """Applies any other rule to the rows of one step. The host reads only a few numbers.

    Args:
        stripes: What this rank aggregates. With `with_grams`, they are whole stripes.
        rank: This rank.
        with_grams: Whether the rule needs the Gram matrices.

    Attributes:
        grams: The lower triangle (k, k) of each stripe's Gram matrix, by its index.
        scales: By the aggregators of the chunks, the norm against which rounding is judged.
    """

    def __init__(self, stripes: Sequence[Stripe], rank: int, *, with_grams: bool) -> None:
        self._rank = rank
        self._with_grams = with_grams
        self.grams: dict[int, Array] = {}
        self.scales: dict[Owners, float] = {}
        self._stripes: dict[Owners, list[Stripe]] = defaultdict(list)
        self._squares: dict[Owners, Array] = {}  # of the rows; they may overflow
        measure = tensors.inner_products if with_grams else _squared_norms
        with _exact_products():
            measured = _read([measure(stripe.rows) for stripe in stripes])
        for stripe, values in zip(stripes, measured, strict=True):
            first = stripe.chunks[0]
            self._stripes[first.owners].append(stripe)
            if with_grams:
                self.grams[first.index] = values
            squares = values.diagonal() if with_grams else values
            self._squares[first.owners] = self._squares.get(first.owners, 0.0) + squares
        self._unusable = {owners: self._not_finite(owners) for owners in self._stripes}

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
            self.scales[owners] = math.sqrt(max(filter(math.isfinite, (square, usual, 0.0))))
            chunks = (chunk for stripe in self._stripes[owners] for chunk in stripe.chunks)
            if not (math.isfinite(square) or all(is_finite(c.of(task.results)) for c in chunks)):
                why = f"rule: {task.rule} returned non-finite values"
                findings[owners] = findings[owners]._replace(failure=why)
        if not products:
            return Aggregated(findings, None)
        (total,) = _read([torch.stack(products).sum(0)])
        return Aggregated(findings, total if self._with_grams else mirrored(total))

    def _not_finite(self, owners: Owners) -> frozenset[int]:
        suspects = np.flatnonzero(~np.isfinite(self._squares[owners])).tolist()
        own = [stripe.rows for stripe in self._stripes[owners]]
        return frozenset(i for i in suspects if not all(is_finite(rows[i]) for rows in own))

    def _reduce(self, task: Task, owners: Owners, products: list[Tensor]) -> Tensor:
        """Write the results of some chunks, and return their squared norm, which may overflow."""
        squares = self._squares[owners][[*task.used]]
        fits = ((squares == 0) | ((squares > SMALL) & (squares < LARGE))).all()
        dtype = torch.float32 if fits else torch.float64
        parts = []
        for chunks, all_rows in self._stripes[owners]:
            rows = _selected(all_rows, task.used)
            targets = [chunk.of(task.results) for chunk in chunks]
            update = targets[0] if len(chunks) == 1 else task.results.new_empty(len(rows[0]))
            put_update(task.rule, rows, update, buffers=task.buffers_in(chunks[-1]))
            if len(chunks) > 1:
                torch._foreach_copy_(targets, update.split_with_sizes([*map(len, targets)]))
            values = update.to(dtype)
            parts.append((values @ values).double())
            if self._rank == owners[0]:
                measure = _products_with if self._with_grams else _all_products
                products.append(measure(update, rows, dtype))
        return torch.stack(parts).sum()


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
    if devices.is_on_host(update):
        return tensors.inner_products([*rows, update], dtype)
    products = torch.nn.functional.pad(tensors.inner_products(rows, dtype), (0, 1, 0, 1))
    products[-1] = _products_with(update, rows, dtype)
    return products
