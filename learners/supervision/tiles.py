"""Apply a local network to a large grid tile by tile, with the result of the whole grid.

Each tile has a halo as wide as the network sees; see `workflow.data.arrays.locality`. Three checks
find a network that depends on more than its neighbourhood, which then gets the whole grid. With
each set of weights, its operations are searched for `fixed_cells`, and tiles are compared with the
whole on reduced grids. In each call, neighbouring tiles compute one layer of cells twice.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from learners.networks import seeded_rng
from learners.runtime.tracing import is_traced
from learners.supervision.fixed_cells import Operation, depends_on_place, operations_of
from workflow.data.abilities.network_traits import declared_by
from workflow.data.arrays import locality
from workflow.data.arrays.locality import Locality, Span
from workflow.data.types import Array
from workflow.streams.sst.tuning import mapping_large_blocks

log = logging.getLogger(__name__)

TOLERANCE, HALF_TOLERANCE = 1e-4, 3e-2  # of a tile's RMS, in float32 and with autocast
NOISE = 0.1
Forward = Callable[[Sequence[Tensor]], Tensor]


class _Tried(NamedTuple):
    """The tiles that were right for the weights of a `checksum`; None if the grid is too small."""

    checksum: float
    spans: list[list[Span]] | None


# By network and grid, or None if it needs the whole grid.
_KNOWN = WeakKeyDictionary[nn.Module, dict[tuple[int, ...], _Tried | None]]()


def in_tiles(
    forward: Forward, network: nn.Module, inputs: Sequence[Tensor], *, is_half: bool = False
) -> Tensor:
    """Return `forward(inputs)`, with activations of bounded size if that is possible.

    Training, gradients and traced graphs take the whole grid.

    Args:
        forward: Calls the network.
        network: Supplies its traits.
        inputs: Those with the most axes are fields (samples, channels, *grid).
        is_half: Whether it computes in half precision.
    """
    if torch.is_grad_enabled() or is_traced(inputs) or getattr(network, "training", True):
        return forward(inputs)
    traits = declared_by(network)
    if traits is not None and traits.bounds_memory:
        return forward(inputs)
    tiles = _Tiles(forward, inputs, HALF_TOLERANCE if is_half else TOLERANCE)
    if math.prod(tiles.grid) <= locality.FEWEST_CELLS:
        return forward(inputs)
    known = _KNOWN.setdefault(network, {})
    if known.get(tiles.grid, ()) is None:
        return forward(inputs)
    is_declared = _declared_axes(network, tiles.grid) is not None
    output = None
    # A random network must not use up its draws in vain.
    with seeded_rng(0, inputs[0].device), mapping_large_blocks():
        tried = known[tiles.grid] = _tried(tiles, network, known.get(tiles.grid))
        spans = tried and tried.spans
        with nullcontext() if is_declared else suppress(Exception):  # it may refuse their size
            output = tiles.compute(spans) if spans else None
    if output is not None:
        return output
    known[tiles.grid] = None
    if (tried is None or spans) and is_declared:
        log.warning(
            "%s sees further than its traits declare, is random, may treat cells by their place, "
            "or fails on an empty batch. It gets the whole grid.",
            type(network).__name__,
        )
    return forward(inputs)


def _tried(tiles: _Tiles, network: nn.Module, earlier: _Tried | None) -> _Tried | None:
    """Return how the network may be divided. Training can widen its reach."""
    checksum = math.fsum(float(p.abs().sum()) for p in network.parameters() if not is_lazy(p))
    if earlier is not None and earlier.checksum == checksum:
        return earlier
    with suppress(Exception):  # a network for one grid refuses others in its own way
        axes = _declared_axes(network, tiles.grid) or tiles.measure()
        spans = locality.divide(tiles.grid, axes)
        if spans is None:
            return _Tried(checksum, None)
        trials = locality.trials(tiles.grid, axes)
        if not tiles.has_fixed_cells(spans, axes) and all(map(tiles.equals_whole, trials)):
            return _Tried(checksum, spans)
    return None


def _declared_axes(network: nn.Module, grid: Sequence[int]) -> list[Locality] | None:
    traits = declared_by(network)
    if traits is None or traits.reach is None:
        return None
    may_wrap = (flag or traits.periodic is None for flag in traits.periodic_axes(len(grid)))
    return [Locality(traits.reach, traits.stride, flag) for flag in may_wrap]


class _Tiles:
    """One call of a network. `grid` is the coarsest of its fields, or () if they do not fit."""

    def __init__(self, forward: Forward, inputs: Sequence[Tensor], tolerance: float) -> None:
        self._forward = forward
        self._inputs = inputs
        self._tolerance = tolerance
        self.grid: tuple[int, ...] = ()
        if all(isinstance(x, Tensor) and x.is_floating_point() for x in inputs):
            self._axes = max(x.ndim for x in inputs)
            grids = [x.shape[2:] for x in inputs if x.ndim == self._axes]
            if self._axes - 2 in locality.TRIAL_GRIDS:
                self.grid = locality.coarsest_grid(grids) or ()

    def measure(self) -> list[Locality]:
        def crop(cells: Sequence[Array]) -> list[Array]:
            return [x.cpu().numpy() for x in self._cut(0, cells) if x.ndim == self._axes]

        def function(fields: list[Array]) -> Array:
            own = (torch.from_numpy(field).to(self._inputs[0].device) for field in fields)
            inputs = [next(own) if x.ndim == self._axes else x[:1].clone() for x in self._inputs]
            return self._forward(inputs).cpu().numpy()

        return locality.measure(function, crop, self.grid)

    def has_fixed_cells(self, spans: Sequence[Sequence[Span]], axes: Sequence[Locality]) -> bool:
        """Return whether the network may treat a cell by its place, which a tile would change."""
        halo = min(axis.halo for axis, own in zip(axes, spans, strict=True) if len(own) > 1)
        finest = max(x.shape[-1] for x in self._inputs if x.ndim == self._axes) // self.grid[-1]
        whole = self._operations([*map(np.arange, self.grid)])
        # The last tile leaves the same remainder of a stride as the grid.
        return depends_on_place(
            whole, self._operations([own[-1].cells for own in spans]), finest * halo
        )

    def _operations(self, cells: Sequence[Array]) -> list[Operation]:
        return operations_of(partial(self._forward, self._cut(len(self._inputs[0]), cells)))

    def equals_whole(self, spans: Sequence[Sequence[Span]]) -> bool:
        """Return whether these tiles give the result of the grid that they cover."""
        parts = self._cut(0, [np.arange(own[-1].last) for own in spans])
        for part in parts:  # a field at rest would hide where values come from
            part += NOISE * (part.abs() + 1) * torch.rand_like(part) * (part.ndim == self._axes)
        tiled = _Tiles(self._forward, parts, self._tolerance).compute(spans)
        whole = self._forward(parts)
        if tiled is None or tiled.shape != whole.shape:
            return False
        whole = whole.nan_to_num()
        errors = tiled.nan_to_num_().sub_(whole).abs_()
        return float(errors.max()) <= self._tolerance * float(whole.abs().max())

    def compute(self, spans: Sequence[Sequence[Span]]) -> Tensor | None:
        """Return the output, or None if two tiles disagree."""
        output = None
        samples = len(self._inputs[0])
        for sample, tile in itertools.product(range(samples), itertools.product(*spans)):
            sizes = [len(span.cells) for span in tile]
            part = self._forward(self._cut(sample, [span.cells for span in tile]))[0]
            if locality.coarsest_grid([sizes, part.shape[1:]]) != tuple(sizes):
                return None
            factors = np.floor_divide(part.shape[1:], sizes).tolist()
            if output is None:
                output = part.new_empty((samples, len(part), *np.multiply(self.grid, factors)))
            if not self._insert(part, output[sample], tile, factors):
                return None
        return output

    def _cut(self, sample: int, cells: Sequence[Array]) -> list[Tensor]:
        """Return copies, because a network may work in place. A `sample` too high gives none."""
        parts = []
        for x in self._inputs:
            part = x[sample : sample + 1]
            if x.ndim == self._axes:
                part = part[locality.index_of(cells, self.grid, x.shape)]
            parts.append(part.clone(memory_format=torch.contiguous_format))
        return parts

    def _insert(
        self, part: Tensor, output: Tensor, tile: Sequence[Span], factors: Sequence[int]
    ) -> bool:
        """Copy a tile's results, and return whether it agrees with its earlier neighbours."""
        inner: list[Any] = [slice(None)]
        place: list[Any] = [slice(None)]
        for span, factor in zip(tile, factors, strict=True):
            offset = span.offset
            inner.append(slice(offset * factor, (offset + span.last - span.first) * factor))
            place.append(slice(span.first * factor, span.last * factor))
        output[*place] = part[*inner]
        limit = self._tolerance * _rms(part)
        for axis, span in enumerate(tile, 1):
            if span.first == 0:
                continue
            own = part[*inner[:axis], inner[axis].start - 1, *inner[axis + 1 :]]
            earlier = output[*place[:axis], place[axis].start - 1, *place[axis + 1 :]]
            if _rms(own - earlier) > limit:
                return False
        return True


def _rms(values: Tensor) -> float:
    return float(values.square().mean().sqrt())
