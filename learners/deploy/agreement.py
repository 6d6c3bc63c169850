"""Compare an exported graph with torch, also at sizes that were not traced."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Protocol

import numpy as np

from learners.deploy.measurement import Batch, Runner, run_torch
from learners.inference.methods import Output
from learners.surrogate import Surrogate
from workflow.errors import ConfigError
from workflow.types import Array
from workflow.windows.steps import EDGES

TOLERANCE = 1e-3  # rms difference of a sample from torch, relative to the normalised outputs
CHECKED_SAMPLES = 11
CHECKED_SIZES = (8, 15, 16, 27, 32, 50, 64, 100, 128, 256)  # of a free axis, if torch accepts them
MAX_CHECKED_VALUES = 2**18  # of one sample at those sizes


class Exported(Protocol):
    """The sample shapes of a graph's inputs (None: any size) and its outputs, by name."""

    @property
    def inputs(self) -> Mapping[str, Sequence[int | None]]: ...

    @property
    def outputs(self) -> Mapping[str, Output]: ...


def free_grids(surrogate: Surrogate, methods: Sequence[str], samples: Batch) -> list[str]:
    """Return the arrays (samples, channels, *grid) that torch also accepts on another grid."""
    needs = surrogate.model.needs()
    batch = {name: samples[name][:1] for name in needs if name in samples}
    fields = [name for name, array in batch.items() if needs[name] is None and array.ndim > 2]
    if not (fields and methods):
        return []
    other = partial(_other_size, _is_large(batch))
    grids = sorted({batch[name].shape[2:] for name in fields}, key=math.prod, reverse=True)
    for names in (fields, *([n for n in fields if batch[n].shape[2:] == grid] for grid in grids)):
        resized = dict(batch)
        for name in names:
            for axis, cells in enumerate(batch[name].shape[2:], 2):
                resized[name] = resized[name].take(range(other(cells)), axis, mode="wrap")
        try:
            run_torch(surrogate, methods, _with_valid_edges(resized))
        except Exception:  # the network refuses the size, however it says so
            continue
        return names
    return []


def _with_valid_edges(batch: dict[str, Array]) -> dict[str, Array]:
    """Let the edges of a resized graph end on its nodes."""
    sizes = (array.shape[-1] for name, array in batch.items() if name != EDGES and array.ndim == 3)
    nodes = min(sizes, default=0)
    return batch | {EDGES: batch[EDGES] % nodes} if nodes and EDGES in batch else batch


def _is_large(samples: Batch) -> bool:
    return any(array[0].size > MAX_CHECKED_VALUES for array in samples.values())


def _other_size(is_large: bool, cells: int) -> int:
    return max(1, cells // 2) if is_large else 2 * cells


def check(
    graph: Exported,
    run: Runner,
    surrogate: Surrogate,
    samples: Mapping[str, Array],
    tolerance: float,
    *,
    max_samples: int = CHECKED_SAMPLES,
    kind: str = "ONNX graph",
) -> None:
    """Raise ConfigError unless `run` agrees with torch, also at sizes that were not traced."""
    methods = list(dict.fromkeys(method for method, _ in graph.outputs.values()))
    count = len(next(iter(samples.values())))
    spread = np.linspace(0, count - 1, max_samples).astype(int)
    units: dict[Output, float] = {}
    wrong: set[int] = set()
    for indices, batch, optional in _batches_to_check(graph, samples, spread):
        try:
            expected = run_torch(surrogate, methods, batch)
        except (RuntimeError, ValueError, AssertionError):
            if not optional:
                raise
            continue  # the network itself does not accept this size
        found = run(batch)
        for name, key in graph.outputs.items():
            a, b = expected[key], found[key]
            errors = np.full(len(indices), np.inf)
            if a.shape == b.shape:
                b = np.where(
                    np.isclose(a, b, rtol=2.5 * np.finfo(a.dtype).eps, atol=0, equal_nan=True)
                    if a.dtype.kind == "f"
                    else a == b,
                    a,
                    b,
                )
                masked = np.isnan(surrogate.with_mask(key[1], np.zeros(a.shape), batch)) & np.isnan(
                    b
                )
                a, b = (surrogate.normalised(key[1], x).astype(np.float64) for x in (a, b))
                a[masked] = b[masked] = 0
                unit = units.setdefault(key, max(float(np.sqrt(np.mean(a * a))), 1e-30))
                errors = np.sqrt(np.square(a - b).reshape(len(indices), -1).mean(axis=1)) / unit
            wrong |= set(indices[~(errors <= tolerance)])
            # One sample may lie on a discontinuity, such as the border of two mixture components.
            if len(wrong) > (count >= CHECKED_SAMPLES):
                raise ConfigError(
                    f"The {kind} of {type(surrogate.network).__name__} does not reproduce "
                    f"torch: '{name}' differs by {errors.max():.2g} of its size in a batch of "
                    f"shape {a.shape}. Nothing was written. Use --format safetensors."
                )


def _batches_to_check(
    graph: Exported, samples: Mapping[str, Array], spread: Array
) -> Iterator[tuple[Array, dict[str, Array], bool]]:
    """Yield sample indices, their batch, and whether the network may refuse its size."""

    def resized(indices: Array, size: Callable[[int, int], int]) -> dict[str, Array]:
        batch = {name: samples[name][indices] for name in graph.inputs}
        for name, shape in graph.inputs.items():
            for nth, axis in enumerate(i for i, fixed in enumerate(shape, 1) if fixed is None):
                cells = size(batch[name].shape[axis], nth)
                batch[name] = batch[name].take(range(cells), axis, mode="wrap")
        return _with_valid_edges(batch)

    for indices in (spread, spread[:1], spread[-1:]):
        yield indices, resized(indices, lambda cells, _: cells), False
    is_large = _is_large({name: samples[name] for name in graph.inputs})
    other = partial(_other_size, is_large)
    yield spread[[3, 7]], resized(spread[[3, 7]], lambda cells, _: other(cells)), is_large
    yield spread[:3], resized(spread[:3], lambda cells, _: other(cells) + 1), True
    shapes = graph.inputs.values()
    for size in () if EDGES in graph.inputs else CHECKED_SIZES:
        for axis in range(max(shape.count(None) for shape in shapes)):
            batch = resized(spread[[0, -1]], partial(_one_axis, axis, size))
            if sum(math.prod(array.shape[1:]) for array in batch.values()) <= MAX_CHECKED_VALUES:
                yield spread[[0, -1]], batch, True


def _one_axis(axis: int, size: int, cells: int, nth: int) -> int:
    return size if nth == axis else cells
