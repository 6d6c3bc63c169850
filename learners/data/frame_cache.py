"""Keep stored frames on a GPU, and cut and normalise micro-batches there.

Replay draws each frame many times, but it crosses the bus only once. The cache takes a share of the
GPU's free memory. Once that is full, a new frame replaces those that were used least recently. The
replacements may copy only as many bytes as the batches have, so a replay buffer that is far larger
than the cache costs at most twice the copies without one. Of any other frame, only the cells that a
batch needs are copied.

All work is on the current stream, which must be the same in every call.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from workflow.data.arrays import stored
from workflow.data.arrays.cuts import CutSource
from workflow.data.arrays.huge_cells import GAP
from workflow.data.arrays.stored import Piece, StoredArray
from workflow.data.recipes import Scale
from workflow.data.scaling import standardised
from workflow.data.types import Array

SHARE = 0.25  # of the memory that is free after the learner's first gradient


class _Frame(NamedTuple):
    """Raw values on the GPU, and the least and greatest valid one of each channel on the host."""

    values: Tensor
    extremes: Array


class FrameCache:
    """The frames of one learner's GPU, by the ID of their piece.

    Attributes:
        size_bytes: Of the frames that it holds.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._frames: OrderedDict[str, _Frame] = OrderedDict()  # the most recently used is last
        self._credit_bytes = 0  # that replacements may copy
        self.size_bytes = 0

    @cached_property
    def capacity_bytes(self) -> int:
        """The most that it holds."""
        return int(SHARE * torch.cuda.mem_get_info(self._device)[0])

    def assemble(self, array: StoredArray, scale: Scale) -> Tensor | None:
        """Return an array (samples, ...) normalised as float32, with the bits of the normaliser.

        Return None if the host must do that, as for an array that may have `huge_cells`.

        Raises:
            PayloadLost: A frame was lost with its machine.
        """
        cells = math.prod(array.shape[array.ndim - scale[0].ndim + 1 :])
        if not cells or any(start % cells for start in array.starts):
            return None
        self._credit_bytes = min(self._credit_bytes + array.nbytes, self.capacity_bytes)
        parts = [self._cells(piece, cells) for piece in array.pieces]
        extremes = np.concatenate([part.extremes for part in parts]).reshape(-1, len(scale[0]), 2)
        if (np.abs(standardised(extremes, *(one.reshape(-1, 1) for one in scale))) > GAP).any():
            return None
        raw = torch.cat([part.values.reshape(-1) for part in parts]).view(array.shape)
        mean, std = self._uploaded(np.stack(scale))
        normalised: Tensor = standardised(raw, mean, std)
        return normalised.float()

    def _cells(self, piece: Piece, cells: int) -> _Frame:
        """Return the values of a piece whose channels have so many cells."""
        source = piece.source
        whole = source.whole if isinstance(source, CutSource) else piece
        channels = math.prod(piece.shape) // cells
        frame = self._cached(whole, channels)
        if frame is None:
            return self._frame(stored.fetch([piece])[piece.id], channels)
        if not isinstance(source, CutSource):
            return frame
        where = [one if isinstance(one, slice) else self._uploaded(one) for one in source.where]
        return frame._replace(values=replace(source, where=where).cut(frame.values))

    def _cached(self, piece: Piece, channels: int) -> _Frame | None:
        """Return a frame, unless it is absent and may not enter."""
        if piece.id in self._frames:
            self._frames.move_to_end(piece.id)
            return self._frames[piece.id]
        values = stored.fetch([piece])[piece.id]
        if self.size_bytes + values.nbytes > self.capacity_bytes:
            if values.nbytes > self._credit_bytes:
                return None
            self._credit_bytes -= values.nbytes
        while self.size_bytes + values.nbytes > self.capacity_bytes:
            self.size_bytes -= self._frames.popitem(last=False)[1].values.nbytes
        frame = self._frames[piece.id] = self._frame(values, channels)
        self.size_bytes += values.nbytes
        return frame

    def _frame(self, values: Array, channels: int) -> _Frame:
        rows = values.reshape(channels, -1)
        extremes = np.stack([np.fmin.reduce(rows, axis=1), np.fmax.reduce(rows, axis=1)], axis=1)
        return _Frame(self._uploaded(rows), extremes)

    def _uploaded(self, values: Array) -> Tensor:
        """Start a copy to the GPU. PyTorch reuses the pinned memory once that has ended."""
        dtype: Any = getattr(torch, values.dtype.name)
        pinned = torch.empty(values.shape, dtype=dtype, pin_memory=True)
        pinned.numpy()[...] = values
        return pinned.to(self._device, non_blocking=True)
