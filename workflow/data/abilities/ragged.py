"""Samples of different sizes and types, of graphs and of models that have a `collate` function.

They cannot be stacked. In batches and checkpoints, "<name>" instead holds the values of all
samples one after the other, and "<name>:shapes" (samples, axes) their shapes. Of graphs, only the
arrays that differ are joined, and the network gets one graph at a time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np

from workflow.data.abilities.transform_abilities import Collates, supports
from workflow.data.arrays import stored
from workflow.data.protocols import Normaliser
from workflow.data.types import Array, Frame, Sample
from workflow.errors import ConfigError, DataError

SHAPES = ":shapes"


@dataclass(frozen=True)
class Ragged:
    """The last stage of a chain whose samples keep their sizes and their integer types."""

    reads_only_needs = True

    def needs(self) -> tuple[str, ...]:
        return ()

    def makes(self) -> Mapping[str, None]:
        return {}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        return frame


def collates(model: object) -> bool:
    """Return whether a model combines the samples of a batch itself."""
    return supports(model, Collates)


def refuse_collating(model: object, command: str) -> None:
    """Raise ConfigError if a command that stacks samples is given a model that collates them."""
    if collates(model):
        raise ConfigError(
            f"{command} needs samples of one shape, but this model has 'collate'. Export it as "
            "safetensors, and pass a list of samples to the model from billow.load_model."
        )


def is_ragged(arrays: Mapping[str, Any]) -> bool:
    """Return whether arrays are a result of `join`."""
    return any(name.endswith(SHAPES) for name in arrays)


def join(samples: Sequence[Mapping[str, Array]]) -> dict[str, Array]:
    """Join the arrays of samples, without fetching stored ones.

    Raises:
        DataError: An array differs in its type or its number of axes.
    """
    joined = {}
    for name in samples[0] if samples else ():
        parts = [sample[name] for sample in samples]
        kinds = set(map(_kind, parts))
        if len(kinds) > 1:
            raise DataError(
                f"'{name}' must have the same type and number of axes in all samples, got "
                f"{' and '.join(sorted(kinds))}. Check the transform that produces it."
            )
        values = [part.reshape(part.size) for part in parts if part.size]
        joined[name] = stored.concatenate(values) if values else np.empty(0, parts[0].dtype)
        joined[name + SHAPES] = np.array([part.shape for part in parts], np.int64)
    return joined


def combine(samples: Sequence[Mapping[str, Array]]) -> dict[str, Array]:
    """Stack the arrays that have one shape in all samples, and join the others."""
    combined: dict[str, Array] = {}
    for name in samples[0]:
        parts = [sample[name] for sample in samples]
        if len({part.shape for part in parts}) > 1:
            combined |= join([{name: part} for part in parts])
        else:
            combined[name] = stored.stack(parts)
    return combined


def are_alike(samples: Sequence[Mapping[str, Array]]) -> bool:
    """Return whether samples can be stacked."""
    first = samples[0]
    return all(a.shape == first.get(n, a).shape for sample in samples for n, a in sample.items())


def singly(arrays: Mapping[str, Array]) -> list[dict[str, Array]]:
    """Return each sample as a batch of one."""
    return [{name: array[None] for name, array in sample.items()} for sample in split(arrays)]


def _kind(part: Array) -> str:
    """A field is float64 only in the outputs that need it."""
    return f"{'floats' if part.dtype.kind == 'f' else part.dtype} with {part.ndim} axes"


def split(arrays: Mapping[str, Array]) -> list[dict[str, Array]]:
    """Invert `join` or `combine`, without copying values."""
    names = [name for name in arrays if not name.endswith(SHAPES)]
    columns = [
        split_array(arrays[n], arrays[n + SHAPES]) if n + SHAPES in arrays else [*arrays[n]]
        for n in names
    ]
    return [dict(zip(names, parts, strict=True)) for parts in zip(*columns, strict=True)]


def split_array(values: Array, shapes: Array) -> list[Array]:
    """Divide the values of one joined array into its samples."""
    parts = []
    first = 0
    for shape in map(tuple, shapes.tolist()):
        last = first + math.prod(shape)
        parts.append(stored.flat_part(values, first, last).reshape(shape))
        first = last
    return parts


def count_samples(arrays: Mapping[str, Array]) -> int:
    """Return the number of samples in stacked or joined arrays."""
    shapes = (array for name, array in arrays.items() if name.endswith(SHAPES))
    return len(next(shapes, next(iter(arrays.values()))))


def measurable(sample: Sample) -> Sample:
    """Return the part of a sample that is normalised: its non-empty arrays of floats."""
    arrays = {name: _with_columns(a) for name, a in sample.arrays.items() if _is_scaled(a)}
    return replace(sample, arrays=arrays)


def scale(
    method: Literal["normalise", "denormalise"],
    normaliser: Normaliser | None,
    name: str,
    array: Array,
    moments: Mapping[str, Array],
) -> Array:
    """Apply "normalise" or "denormalise" to an array of one sample, if it is `measurable`."""
    if normaliser is None or not _is_scaled(array):
        return array
    apply = normaliser.normalise if method == "normalise" else normaliser.denormalise
    return apply(name, _with_columns(array)[None], moments).reshape(array.shape)


def _is_scaled(array: Array) -> bool:
    return array.dtype.kind == "f" and array.size > 0


def _with_columns(array: Array) -> Array:
    """Treat a vector as one feature, since its length may vary."""
    return array if array.ndim > 1 else array.reshape((array.size, 1))
