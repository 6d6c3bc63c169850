"""Apply a local network to a large grid tile by tile, with the result of the whole grid.

Each tile has a halo as wide as the network sees; see `workflow.arrays.locality`. Neighbouring tiles
compute one layer of cells twice. If they disagree there, the network depends on more than its
neighbourhood, for example on the position or on the whole field's mean, and gets the whole grid.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn

from learners.networks import seeded_rng
from workflow.abilities.network_traits import NetworkTraits, declared_by
from workflow.arrays import locality
from workflow.arrays.locality import Locality, Span
from workflow.streams.sst.tuning import mapping_large_blocks
from workflow.types import Array

log = logging.getLogger(__name__)

TOLERANCE, HALF_TOLERANCE = 1e-4, 3e-2  # of a tile's RMS, in float32 and with autocast
Forward = Callable[[Sequence[Tensor]], Tensor]

# By network and grid, what has last worked, or None if it needs the whole grid.
_KNOWN = WeakKeyDictionary[nn.Module, dict[tuple[int, ...], list[Locality] | None]]()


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
    if torch.is_grad_enabled() or _is_traced(inputs) or getattr(network, "training", True):
        return forward(inputs)
    tiles = _Tiles(forward, inputs, HALF_TOLERANCE if is_half else TOLERANCE)
    if math.prod(tiles.grid) <= locality.FEWEST_CELLS:
        return forward(inputs)
    known = _KNOWN.setdefault(network, {})
    if known.get(tiles.grid, ()) is None:
        return forward(inputs)
    # A random network must not use up its draws in vain.
    with seeded_rng(0, inputs[0].device), mapping_large_blocks():
        output = _with_any_reach(tiles, network, known)
    if output is not None:
        return output
    known[tiles.grid] = None
    return forward(inputs)


def _is_traced(inputs: Sequence[Tensor]) -> bool:
    is_recorded = torch.compiler.is_compiling() or torch._C._is_tracing()
    return bool(is_recorded or torch.overrides.has_torch_function(inputs))


def _with_any_reach(
    tiles: _Tiles, network: nn.Module, known: dict[tuple[int, ...], Any]
) -> Tensor | None:
    """Training can widen a measured reach, so one that fails is measured again."""
    traits = declared_by(network)
    if traits is not None and traits.reach is not None:
        return _with_declared_reach(tiles, traits, traits.reach, type(network).__name__)
    with suppress(Exception):  # a network for one grid refuses others in its own way
        if tiles.grid in known and (output := tiles.compute(known[tiles.grid])) is not None:
            return output
        measured = known[tiles.grid] = tiles.measure()
        return tiles.compute(measured)
    return None


def _with_declared_reach(
    tiles: _Tiles, traits: NetworkTraits, reach: float, name: str
) -> Tensor | None:
    wraps = traits.periodic_axes(len(tiles.grid))
    axes = [Locality(reach, traits.stride, flag or traits.periodic is None) for flag in wraps]
    output = tiles.compute(axes)
    if output is None and locality.divide(tiles.grid, axes):
        log.warning(
            "%s sees further than its traits declare, or is random. It gets the whole grid.", name
        )
    return output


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

    def compute(self, axes: Sequence[Locality]) -> Tensor | None:
        """Return the output, or None if the grid is too small or two tiles disagree."""
        spans = locality.divide(self.grid, axes)
        if spans is None:
            return None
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
        """Return copies, because a network may work in place."""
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
