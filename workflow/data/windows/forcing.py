"""Give a model step of several outputs the forcing of all of them."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from workflow.data.arrays import scratch, stored
from workflow.data.types import Array
from workflow.data.windows.division import Output


def over_step(outputs: Sequence[Output], factors: Sequence[float | None]) -> Output | None:
    """Return the last output, with the means of the given fields and of the parameters.

    Args:
        outputs: Those after the step's input frame, up to its target.
        factors: For each given field, what its mean is multiplied by, or None if it is constant.

    Returns:
        None if a field was lost with its machine.
    """
    last = outputs[-1]
    given = [*last.given]
    for i, factor in enumerate(factors):
        if factor is None:
            continue
        fields = [output.given[i] for output in outputs]
        if not stored.is_intact(fields):
            return None
        given[i] = _mean(fields, factor)
    parameters = dict(last.parameters)
    for name, latest in last.parameters.items():
        values = [output.parameters.get(name, latest) for output in outputs]
        if len(set(values)) > 1:
            parameters[name] = math.fsum(values) / len(values)
    return last._replace(given=tuple(given), parameters=parameters)


def _mean(fields: Sequence[Array], factor: float) -> Array:
    def of_blocks(*blocks: Array) -> Array:
        return np.asarray(factor * np.mean(blocks, axis=0, dtype=np.float64), fields[-1].dtype)

    mean = scratch.elementwise(of_blocks, *map(np.asarray, fields))
    return stored.in_memory(mean).as_array() if stored.is_stored(fields[-1]) else mean
