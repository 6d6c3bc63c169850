"""Make a model's result keep its constraints in physical units, to the precision of float64."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.supervised import Supervised
from learners.supervision.stored_cells import cell_weights, without_repeats
from workflow.data.windows.rollout import latest_frame


def keeps_in_units(model: object) -> bool:
    """Return whether a model's normalised output would keep its constraints only roughly."""
    return isinstance(model, Supervised) and model.keeping.needs_units


def constrained(
    model: Supervised,
    output: Tensor,
    inputs: Tensor,
    *,
    masks: bool,
    with_numpy: bool,
    weights: Tensor | None = None,
    all_reduce: Callable[[Any], Any] = lambda own: own,
) -> Tensor:
    """Correct the result of `model.unconstrained()`. It is at least as precise as the inputs.

    Args:
        model: Has the constraints.
        output: (samples, channels, *grid).
        inputs: Those of the step.
        masks: Whether NaN marks invalid cells.
        with_numpy: Whether they are plain tensors on the CPU. NumPy then takes a third of the time.
        weights: Those of the cells in an integral, if they are a part of the grid.
        all_reduce: See `Constraints.corrected`.
    """
    channels = int(output.shape[1])
    constraints = model.keeping.constraints(channels)
    values = output.flatten(2).double()
    start = latest_frame(inputs, model.input_frames, channels).flatten(2).double()
    if weights is None and model.conserved:
        weights = _weights(model, output)
    weights = None if weights is None else weights.flatten(2).double()
    if masks:
        is_valid = ~start.isnan()
        start = torch.where(is_valid, start, constraints.clipped(values))
        weights = is_valid.double() if weights is None else weights * is_valid
    if with_numpy:
        arrays = (None if x is None else x.numpy() for x in (values, start, weights))
        with np.errstate(all="ignore"):
            kept = torch.from_numpy(constraints.kept(*arrays, all_reduce=all_reduce))
    else:
        kept = constraints.kept(values, start, weights, all_reduce=all_reduce)
    return kept.reshape_as(output).to(torch.promote_types(output.dtype, inputs.dtype))


def _weights(model: Supervised, fields: Tensor) -> Tensor | None:
    """Repeated cells have none. They stay copies, as they get the correction of their originals."""
    if not any(model.repeated):
        return cell_weights(fields, model.cell_sizes, None)
    distinct = without_repeats(torch.ones_like(fields[:1, :1]), model.repeated)
    weights = cell_weights(distinct, model.cell_sizes, distinct)
    assert weights is not None
    return torch.nn.functional.pad(weights, [n for one in model.repeated[::-1] for n in (0, one)])
