"""Reduce frames to a few numbers in the reader, which may be the only process with their values.

A projection is a count sketch (Charikar et al. 2002) of the predicted fields. It is linear, so the
difference between two of them gives the size of the change between the frames, to about 12 %.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from workflow.data.abilities.context_arrays import without_context
from workflow.data.arrays import stored
from workflow.data.types import Array, Frame, Sample
from workflow.data.windows.steps import EDGES, POSITIONS
from workflow.data.windows.tracks import NOW, STACKED

BUCKETS = 32  # of a channel's projection
CELLS = 2**13  # of a channel that are looked at


class Sketches(NamedTuple):
    """Those of some boxes of one output.

    Attributes:
        boxes: Their indices.
        spreads: See `Descriptor`, (boxes,).
        projections: (boxes, channels, BUCKETS), without channels if no fields are predicted.
    """

    boxes: Array
    spreads: Array
    projections: Array


def sketch(made: Sample | Frame, fields: Collection[str]) -> Sketches | None:
    """Return the sketch of one box, or None if it has only given fields.

    Args:
        made: A sample, or a frame that awaits its time window.
        fields: The names of the arrays whose first axis is that of the channels.
    """
    projection = np.empty((0, BUCKETS))
    if NOW in made.arrays:
        channels = [_some_cells(made.arrays[NOW].reshape(len(made.arrays[NOW]), -1))]
        projection = _projected(channels[0])
    elif any(name.startswith(STACKED) for name in made.arrays):
        return None
    else:
        channels = [
            _some_cells(_by_channel(array, is_field=name in fields))
            for name, array in without_context(made.arrays).items()
            if name not in (EDGES, POSITIONS) and _has_values(array)
        ]
    variances = np.concatenate([[], *map(_variances, channels)])
    return Sketches(np.array([made.box.index]), octaves(variances[None]), projection[None])


def joined(parts: Iterable[Sketches | None]) -> Sketches | None:
    """Return the sketches of all these boxes, in the order of their indices."""
    known: Sequence[Sketches] = [part for part in parts if part is not None]
    if not known:
        return None
    if len({part.projections.shape[1] for part in known}) > 1:
        known = [part._replace(projections=part.projections[:, :0]) for part in known]
    columns = [np.concatenate(column) for column in zip(*known, strict=True)]
    order = np.argsort(columns[0])
    return Sketches(*(column[order] for column in columns))


@np.errstate(all="ignore")
def octaves(mean_squares: Array) -> Array:
    """Return the mean of log2(RMS) over the last axis, without the channels where it is zero."""
    logarithms = np.log2(mean_squares) / 2
    counts = np.isfinite(logarithms)
    return np.asarray(logarithms.sum(axis=-1, where=counts) / counts.sum(axis=-1))


def _has_values(array: Array) -> bool:
    return array.dtype.kind == "f" and array.size > 1 and not stored.is_stored(array)


def _by_channel(array: Array, *, is_field: bool) -> Array:
    """Return (channels, values). A table of particles has a channel in each column."""
    if array.ndim == 1:
        return array[None]
    if is_field or array.ndim > 2:
        return array.reshape(len(array), -1)
    return array.T


def _some_cells(channels: Array) -> Array:
    cells = channels.shape[1]
    chosen = channels if cells <= CELLS else channels.take(_places(cells), axis=1)
    return chosen.astype(np.float64)


@np.errstate(all="ignore")
def _variances(channels: Array) -> Array:
    """Leave out invalid cells. That of a uniform channel is exactly zero."""
    valid = np.isfinite(channels)
    counts = valid.sum(axis=1)
    first = channels[np.arange(len(channels)), valid.argmax(axis=1)]
    shifted = np.where(valid, channels - first[:, None], 0.0)
    means = shifted.sum(axis=1) / counts
    return np.asarray(np.square(shifted).sum(axis=1) / counts - means**2)


def _projected(channels: Array) -> Array:
    """Return sums with random signs, whose squares add up to about the channel's mean square."""
    count, cells = channels.shape
    signed = np.zeros((count, cells + -cells % BUCKETS))
    np.multiply(channels, _signs()[:cells], out=signed[:, :cells], where=np.isfinite(channels))
    return np.asarray(signed.reshape(count, -1, BUCKETS).sum(axis=1) / np.sqrt(cells))


@lru_cache(maxsize=16)
def _places(cells: int) -> Array:
    return np.sort(np.random.default_rng(0).integers(cells, size=CELLS))


@lru_cache(maxsize=1)
def _signs() -> Array:
    return np.random.default_rng(1).choice([-1.0, 1.0], CELLS)
