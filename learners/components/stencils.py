"""Apply a chain of stencils to fields (batch, channels, *grid).

A prediction passes a large grid through the chain in slabs along its longest axis. Each stencil
keeps the last planes that it has seen, so no cell is computed twice. The features then stay in the
cache, and their memory does not grow with that axis. A large batch passes in groups of samples.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from learners.runtime.tracing import is_traced

SLAB_CELLS, GPU_SLAB_CELLS = 2**13, 2**22
FEWEST_PLANES = 4  # of a slab; a thinner one would mostly copy its halo
FEWEST_SLABS = 4
GROUP_SLABS = 2  # as many cells are predicted together, if the samples are smaller
CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}  # by the axes of a tensor


class Stencil(NamedTuple):
    """One layer.

    Attributes:
        function: Maps the features with a halo, and the same without it, to new features.
        reach: The width of that halo.
        takes_fields: Whether the chain's input is appended to its features.
    """

    function: Callable[[Tensor, Tensor], Tensor]
    reach: int
    takes_fields: bool = False


def apply_stencils(stencils: Sequence[Stencil], fields: Tensor, periodic: Sequence[bool]) -> Tensor:
    """Return the result of the last stencil. Edges that are not periodic repeat their cells."""
    if torch.is_grad_enabled() or is_traced([fields]):
        return _at_once(stencils, fields, periodic)
    cells = SLAB_CELLS if fields.is_cpu else GPU_SLAB_CELLS
    samples = max(1, GROUP_SLABS * cells // max(1, fields.shape[2:].numel()))
    if len(fields) > samples:  # these need no halos between them
        groups = fields.tensor_split(math.ceil(len(fields) / samples))
        return torch.cat([apply_stencils(stencils, group, periodic) for group in groups])
    axis = max(range(2, fields.ndim), key=fields.size)
    planes = max(FEWEST_PLANES, cells // max(1, fields[:, 0].numel() // fields.shape[axis]))
    if fields.shape[axis] < FEWEST_SLABS * planes:
        return _at_once(stencils, _for_prediction(fields), periodic).contiguous()
    return _Sweep(fields, periodic, axis).apply(stencils, planes)


def cells_at(places: Tensor, length: int, *, wraps: bool) -> Tensor:
    """Return the cells of an axis that stand for places along it, which may lie beyond its ends."""
    size = places.new_full((), length)  # as a tensor, which ONNX keeps variable
    return places % size if wraps else torch.minimum(places.clamp(min=0), size - 1)


def _for_prediction(x: Tensor) -> Tensor:
    """A CPU convolves with the channels last without reordering them. Training gains nothing."""
    is_faster = x.is_cpu and x.ndim in CHANNELS_LAST
    return x.contiguous(memory_format=CHANNELS_LAST[x.ndim]) if is_faster else x


def has_channels_last(x: Tensor) -> bool:
    """Return whether the channels of a cell are adjacent in memory. A graph has no such order."""
    return type(x) is Tensor and x.ndim in CHANNELS_LAST and x.stride(1) == 1 < x.shape[1]


def _joined(parts: Sequence[Tensor], axis: int, *, like: Tensor) -> Tensor:
    """Concatenate tensors in the order of `like`. `torch.cat` would guess it from thin parts."""
    if not has_channels_last(like):
        return torch.cat([*parts], axis)
    moved = [part.movedim(1, -1) for part in parts]
    return torch.cat(moved, -1 if axis == 1 else axis - 1).movedim(-1, 1)


def _at_once(stencils: Sequence[Stencil], fields: Tensor, periodic: Sequence[bool]) -> Tensor:
    x = fields
    for function, reach, takes_fields in stencils:
        x = _joined([x, fields], 1, like=x) if takes_fields else x
        x = function(_with_halo(x, reach, periodic), x)
    return x


def _with_halo(x: Tensor, cells: int, periodic: Sequence[bool], but: int | None = None) -> Tensor:
    for axis, wraps in enumerate(periodic, 2):
        if axis != but:
            before, after = _halos(x, axis, cells, wraps=wraps)
            x = _joined([before, x, after], axis, like=x)
    return x


def _halos(x: Tensor, axis: int, cells: int, *, wraps: bool) -> tuple[Tensor, Tensor]:
    """Return so many cells before and after an axis, which may be shorter than that."""
    if not wraps:
        sizes = [cells if other == axis else -1 for other in range(x.ndim)]
        return x.narrow(axis, 0, 1).expand(sizes), x.narrow(axis, -1, 1).expand(sizes)
    length = x.shape[axis]
    if type(length) is not int or length < cells:  # a traced graph takes any length
        around = torch.arange(-cells, cells, device=x.device)
        halos = x.index_select(axis, cells_at(around, length, wraps=True))
        return halos.narrow(axis, 0, cells), halos.narrow(axis, cells, cells)
    return x.narrow(axis, -cells, cells), x.narrow(axis, 0, cells)


class _Sweep:
    """Passes fields through stencils in slabs along one axis.

    A periodic axis is extended once by the reach of the whole chain, and each stencil shortens it.
    """

    def __init__(self, fields: Tensor, periodic: Sequence[bool], axis: int) -> None:
        self._fields = fields
        self._periodic = periodic
        self._axis = axis
        self._wraps = periodic[axis - 2]

    def apply(self, stencils: Sequence[Stencil], planes: int) -> Tensor:
        beyond = sum(stencil.reach for stencil in stencils) if self._wraps else 0
        end = self._fields.shape[self._axis] + beyond
        starts = range(-beyond, end, planes)
        slabs: Iterator[Tensor] = (self._input(at, min(at + planes, end)) for at in starts)
        for stencil in stencils:
            slabs = self._with_input(slabs, -beyond) if stencil.takes_fields else slabs
            slabs = self._through(stencil, slabs)
            beyond -= stencil.reach if self._wraps else 0
        return self._gathered(slabs)

    def _input(self, first: int, stop: int) -> Tensor:
        fields, axis = self._fields, self._axis
        if first >= 0 and stop <= fields.shape[axis]:
            return _for_prediction(fields.narrow(axis, first, stop - first))
        places = torch.arange(first, stop, device=fields.device)
        return _for_prediction(fields.index_select(axis, places % fields.shape[axis]))

    def _with_input(self, slabs: Iterator[Tensor], first: int) -> Iterator[Tensor]:
        for slab in slabs:
            stop = first + slab.shape[self._axis]
            yield _joined([slab, self._input(first, stop)], 1, like=slab)
            first = stop

    def _through(self, stencil: Stencil, slabs: Iterator[Tensor]) -> Iterator[Tensor]:
        axis, reach = self._axis, stencil.reach
        inner = (slice(None),) * 2 + (slice(reach, -reach),) * len(self._periodic)
        padded = (_with_halo(slab, reach, self._periodic, but=axis) for slab in slabs)
        kept: list[Tensor] = []
        for slab in padded if self._wraps else self._between_walls(padded, reach):
            planes = _for_prediction(_joined([*kept, slab], axis, like=slab))
            count = min(planes.shape[axis], 2 * reach)
            kept = [planes.narrow(axis, -count, count)]
            if planes.shape[axis] > count:
                yield stencil.function(planes, planes[inner])

    def _between_walls(self, slabs: Iterator[Tensor], reach: int) -> Iterator[Tensor]:
        slab = next(slabs)
        yield _halos(slab, self._axis, reach, wraps=False)[0]
        yield slab
        for slab in slabs:
            yield slab
        yield _halos(slab, self._axis, reach, wraps=False)[1]

    def _gathered(self, slabs: Iterator[Tensor]) -> Tensor:
        head = next(slabs)
        output, first = head.new_empty((*head.shape[:2], *self._fields.shape[2:])), 0
        for slab in itertools.chain([head], slabs):
            output.narrow(self._axis, first, slab.shape[self._axis]).copy_(slab)
            first += slab.shape[self._axis]
        return output
