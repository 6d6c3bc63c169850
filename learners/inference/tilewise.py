"""Predict a state that lies on disk, tile by tile; see `workflow.data.arrays.scratch`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from learners.inference.part import CallableModel, Part, mean_change
from learners.inference.rollout import input_frames
from learners.inference.trained import TrainedModel
from workflow.data.abilities.transform_abilities import compresses
from workflow.data.arrays import scratch
from workflow.data.recipes import by_channel, channel_scale
from workflow.data.tiles import Cells, cells_of_tiles
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import CheckpointError, DataError


def scales_cells_alike(model: TrainedModel, name: str, shape: tuple[int, ...]) -> bool:
    """Return whether some cells of an array (samples, ...) can be normalised without the others."""
    if model.normaliser is None:
        return True
    if compresses(model.normaliser) and by_channel(model.normaliser, name, len(shape) - 1):
        return True
    scale = channel_scale(model.normaliser, name, shape, model.moments)
    return scale is not None and scale[0].ndim == len(shape) - 1


def predict_on_disk(model: CallableModel, arrays: Any) -> Array | None:
    """Return the next state, or None if the input is in memory or the model needs all of it."""
    if not (isinstance(arrays, Mapping) and scratch.on_disk(arrays.get(INPUT))):
        return None
    state = arrays[INPUT]
    others = {name: array for name, array in arrays.items() if name not in (INPUT, TARGET)}
    parts = _parts(model, state.shape)
    if not parts or any(array.ndim == state.ndim for array in others.values()):
        return None
    output, sums = None, np.zeros(())
    for cells, part in parts:
        with_halo = state[..., *np.ix_(*part.cells)]
        own = part.unconstrained(with_halo, others)
        if output is None:
            output = scratch.create((*own.shape[:2], *state.shape[2:]), own.dtype)
        output[:, :, *cells] = own
        sums = sums + part.change_sums(own, with_halo)
        del own, with_halo
    assert output is not None
    shifts = mean_change(sums).swapaxes(0, 1)
    for channel, shift in zip(part.conserved, shifts, strict=True):
        output[:, channel] -= shift
    return output


def _parts(model: CallableModel, shape: tuple[int, ...]) -> list[tuple[Cells, Part]]:
    grid = shape[2:]
    try:
        parts = [(cells, Part(model, grid, cells)) for cells in cells_of_tiles(grid)]
        is_next_step = model.model.input_frames or input_frames(model.about)
        if parts[0][1].is_coupled:
            return []
        return parts if is_next_step and scales_cells_alike(model, INPUT, shape) else []
    except DataError, CheckpointError:  # it has no halo, or is a graph of the whole domain
        return []
