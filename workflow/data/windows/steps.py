"""Split a sample of several model steps into samples of one step.

With C predicted channels, h input frames and k steps, the arrays are

    "input"    (h C + k E, *grid)   the frames, then E given channels for each step
    "target"   (k, C, *grid)
    a mesh     as in a sample of one step: "positions" and "edges"
    others     (k, ...)

A sample of one step has no axis of steps.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from workflow.data.arrays import stored
from workflow.data.types import Array

INPUT = "input"
TARGET = "target"
POSITIONS = "positions"
EDGES = "edges"
MESH = (POSITIONS, EDGES)
BEFORE, AFTER = "before", "after"  # the species of a table; see `transforms.tables`
PRESCRIBED = "prescribed"  # boundary values, which `transforms.graph:Graph` makes for `given`


def count_steps(arrays: Mapping[str, Array], history: int) -> int:
    """Return the number of steps of a sample. `history` is 0 if its input has no frames."""
    unrolled = history and arrays.keys() >= {INPUT, TARGET}
    return len(arrays[TARGET]) if unrolled and arrays[TARGET].ndim > arrays[INPUT].ndim else 1


def single_step(arrays: Mapping[str, Array], history: int, step: int = -1) -> Mapping[str, Array]:
    """Return one step with its true input frames. Stored arrays remain stored if they can."""
    if (steps := count_steps(arrays, history)) == 1:
        return arrays
    step = step % steps
    first = arrays[INPUT]
    targets = arrays[TARGET]
    channels = targets.shape[1]
    frames = history * channels
    given = (len(first) - frames) // steps
    parts = [
        channel_range(first, min(step, history) * channels, frames),
        *(targets[i] for i in range(max(0, step - history), step)),
        channel_range(first, frames + step * given, frames + (step + 1) * given),
    ]
    others = {n: a[step] if _has_steps(n, a, steps) else a for n, a in arrays.items() if n != INPUT}
    return {**others, INPUT: stored.concatenate([part for part in parts if len(part)])}


def step_shapes(arrays: Mapping[str, Array], history: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the arrays of `single_step`, without fetching any stored values."""
    steps = count_steps(arrays, history)
    if steps == 1:
        return {name: array.shape for name, array in arrays.items()}
    shapes = {n: a.shape[1:] if _has_steps(n, a, steps) else a.shape for n, a in arrays.items()}
    frames = history * arrays[TARGET].shape[1]
    given = (len(arrays[INPUT]) - frames) // steps
    return shapes | {INPUT: (frames + given, *arrays[INPUT].shape[1:])}


def _has_steps(name: str, array: Array, steps: int) -> bool:
    return name not in MESH and array.shape[:1] == (steps,)


def channel_range(array: Array, first: int, last: int) -> Array:
    """Return `array[first:last]`, which remains stored if it consists of whole pieces."""
    cells = math.prod(array.shape[1:])
    part = stored.flat_part(array, first * cells, last * cells)
    return part.reshape((last - first, *array.shape[1:]))
