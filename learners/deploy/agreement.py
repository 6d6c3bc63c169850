"""Compare an exported graph with torch, also at sizes that were not traced."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import numpy as np

from learners.deploy.measurement import Runner
from learners.inference.methods import Output
from learners.inference.physical import Batch, run_torch
from learners.inference.surrogate import Surrogate
from learners.inference.swapped_axes import swapped_grids
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.types import Array
from workflow.data.windows.steps import EDGES
from workflow.errors import ConfigError

TOLERANCE = 1e-3  # rms difference of a sample from torch, relative to the normalised outputs
CHECKED_SAMPLES = 11
CHECKED_SIZES = (8, 15, 16, 27, 32, 50, 64, 100, 128, 256)  # of a free axis, if torch accepts them
MAX_CHECKED_VALUES = 2**18  # of one sample at those sizes
REFUSALS = (RuntimeError, ValueError, AssertionError, IndexError)  # of a size, by a network


class Exported(Protocol):
    """The sample shapes of a graph's inputs (None: any size) and its outputs, by name."""

    @property
    def inputs(self) -> Mapping[str, Sequence[int | None]]: ...

    @property
    def outputs(self) -> Mapping[str, Output]: ...


@dataclass(frozen=True)
class GridLimits:
    """The shapes of a sample that an input with free axes must refuse.

    Attributes:
        least: The smallest size of each axis.
        swapped: Shapes of the training with the axes of the grid in another order.
    """

    least: list[int]
    swapped: list[list[int]]

    def describe(self, name: str) -> str:
        """Return the text of a refusal."""
        text = f"a sample of '{name}' must have at least the shape {tuple(self.least)}"
        listed = " or ".join(str(tuple(shape)) for shape in self.swapped)
        return f"{text}, and not {listed}, whose axes are swapped" if listed else text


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
    count = len(next(iter(samples.values())))
    spread = np.linspace(0, count - 1, max_samples).astype(int)
    units: dict[Output, float] = {}
    wrong: set[int] = set()
    for indices, batch, optional in _batches_to_check(graph, samples, spread):
        if any([*batch[n].shape[1:]] in _swapped(surrogate, samples[n]) for n in batch):
            continue
        try:
            expected = _in_torch(graph, surrogate, batch)
        except REFUSALS:
            if not optional:
                raise
            continue  # the network itself does not accept this size
        found = run(batch)
        for name, key in graph.outputs.items():
            errors = _errors(surrogate, batch, key, expected[key], found[key], units)
            wrong |= set(indices[~(errors <= tolerance)])
            # One sample may lie on a discontinuity, such as the border of two mixture components.
            if len(wrong) > (count >= CHECKED_SAMPLES):
                raise ConfigError(
                    f"The {kind} of {type(surrogate.network).__name__} does not reproduce "
                    f"torch: '{name}' differs by {errors.max():.2g} of its size in a batch of "
                    f"shape {expected[key].shape}. Nothing was written. Use --format safetensors."
                )


def grid_limits(
    graph: Exported, run: Runner, surrogate: Surrogate, samples: Batch
) -> dict[str, GridLimits]:
    """Return what the inputs with free axes must refuse. `check` covers only longer axes."""
    free = {name: shape for name, shape in graph.inputs.items() if None in shape}
    if EDGES in graph.inputs or not free:
        return {}
    repeated = dict(enumerate(ModelAttributes(surrogate.model).repeated or ()))
    smallest = []
    for axis in range(max(shape.count(None) for shape in free.values())):
        possible = max(1, 2 * repeated.get(axis, 0))
        resize = partial(_resized, graph, samples, np.array([0]))
        sizes = range(CHECKED_SIZES[0] - 1, possible - 1, -1)
        wrong = (
            size
            for size in sizes
            if _answers_wrongly(graph, run, surrogate, resize(partial(_one_axis, axis, size)))
        )
        smallest.append(1 + next(wrong, possible - 1))
    limits = {}
    for name, shape in free.items():
        of_free, traced = iter(smallest), samples[name].shape[1:]
        least = [fixed or min(next(of_free), own) for fixed, own in zip(shape, traced, strict=True)]
        limits[name] = GridLimits(least, _swapped(surrogate, samples[name]))
    return limits


def _swapped(surrogate: Surrogate, samples: Array) -> list[list[int]]:
    grids = swapped_grids(samples.shape[2:], surrogate.contract)
    return [[samples.shape[1], *grid] for grid in grids]


def _answers_wrongly(graph: Exported, run: Runner, surrogate: Surrogate, batch: Batch) -> bool:
    """Return whether a graph takes a batch, and gives something else than torch does."""
    try:
        found = run(batch)
    except Exception:  # onnxruntime's errors have no common base class
        return False
    try:
        expected = _in_torch(graph, surrogate, batch)
    except REFUSALS:
        return True
    errors = (_errors(surrogate, batch, key, expected[key], found[key], {}) for key in found)
    return not all((each <= TOLERANCE).all() for each in errors)


def _in_torch(graph: Exported, surrogate: Surrogate, batch: Batch) -> dict[Output, Array]:
    methods = list(dict.fromkeys(method for method, _ in graph.outputs.values()))
    return run_torch(surrogate, methods, batch)


def _errors(
    surrogate: Surrogate, batch: Batch, key: Output, a: Array, b: Array, units: dict[Output, float]
) -> Array:
    """Return the rms difference of each sample of `b` from `a`. The first call sets the unit."""
    if a.shape != b.shape:
        return np.full(len(a), np.inf)
    if a.dtype.kind == "f":
        is_same = np.isclose(a, b, rtol=2.5 * np.finfo(a.dtype).eps, atol=0, equal_nan=True)
        b = np.where(is_same, a, b)
    masked = np.isnan(surrogate.with_mask(key[1], np.zeros(a.shape), batch)) & np.isnan(b)
    a, b = (surrogate.normalised(key[1], x).astype(np.float64) for x in (a, b))
    a[masked] = b[masked] = 0
    unit = units.setdefault(key, max(float(np.sqrt(np.mean(a * a))), 1e-30))
    errors: Array = np.sqrt(np.square(a - b).reshape(len(a), -1).mean(axis=1)) / unit
    return errors


def _resized(
    graph: Exported, samples: Batch, indices: Array, size: Callable[[int, int], int]
) -> dict[str, Array]:
    """Return some samples, in which the nth free axis has `size(its cells, n)` cells."""
    batch = {name: samples[name][indices] for name in graph.inputs}
    for name, shape in graph.inputs.items():
        for nth, axis in enumerate(i for i, fixed in enumerate(shape, 1) if fixed is None):
            cells = size(batch[name].shape[axis], nth)
            batch[name] = batch[name].take(range(cells), axis, mode="wrap")
    return _with_valid_edges(batch)


def _batches_to_check(
    graph: Exported, samples: Mapping[str, Array], spread: Array
) -> Iterator[tuple[Array, dict[str, Array], bool]]:
    """Yield sample indices, their batch, and whether the network may refuse its size."""
    resized = partial(_resized, graph, samples)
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
