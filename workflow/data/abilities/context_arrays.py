"""The arrays that carry a loss's context along with its samples; see `learners.context`.

They exist only if the model asks for a context. As arrays of samples and batches, they pass through
replay, validation, votes and checkpoints like all others, but they are never normalised.

    a sample has           TIME, TIME_STEP, SPACING, HISTORY, and PARAMETER + name
    normalisation adds     MEAN + array and STD + array, and any LAW + array, for one model step
    a learner adds         STEP, and UNROLLED_STEP in a rollout

In a sample, each is a float64 vector, after any axis of unrolled steps. NaN is an unknown value.

A batch of subgraphs has only SEEDS and EDGE_LENGTH; see `transforms.neighbourhoods`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache

import numpy as np

from workflow.data.abilities.model_abilities import ChoosesPrecision
from workflow.data.abilities.ragged import SHAPES, count_samples
from workflow.data.abilities.transform_abilities import HasScale, power_law_of, supports
from workflow.data.protocols import Normaliser
from workflow.data.types import Array
from workflow.data.windows.steps import step_shapes

PREFIX = "context:"
TIME = f"{PREFIX}time"  # of the target; absent from the samples of earlier releases
TIME_STEP = f"{PREFIX}dt"
SPACING = f"{PREFIX}spacing"
HISTORY = f"{PREFIX}history"  # frames of the target at the start of the input
PARAMETER = f"{PREFIX}parameter:"
MEAN = f"{PREFIX}mean:"
STD = f"{PREFIX}std:"
LAW = f"{PREFIX}law:"  # (samples, 2, channels, 1, ...): a `PowerLaw`
STEP = f"{PREFIX}step"
UNROLLED_STEP = f"{PREFIX}unrolled_step"
SEEDS = f"{PREFIX}seeds"  # (samples, seeds): which nodes of the mesh a subgraph's first ones are
EDGE_LENGTH = f"{PREFIX}edge_length"  # (samples, 1): the whole mesh's mean, normalised


def is_context(name: str) -> bool:
    """Return whether an array belongs to the context."""
    return name.startswith(PREFIX)


def context_of[T](arrays: Mapping[str, T]) -> dict[str, T]:
    """Return the arrays of the context."""
    return {name: array for name, array in arrays.items() if is_context(name)}


def without_context[T](arrays: Mapping[str, T]) -> dict[str, T]:
    """Return all other arrays."""
    return {name: array for name, array in arrays.items() if not is_context(name)}


def with_parameters(sample: Mapping[str, Array], names: Iterable[str]) -> Mapping[str, Array]:
    """Give a sample the time and parameters among `names` that it lacks, for stacking."""
    absent = [name for name in names if name.startswith((PARAMETER, TIME)) and name not in sample]
    if not absent:
        return sample
    return {**sample, **dict.fromkeys(absent, np.full_like(sample[TIME_STEP], np.nan))}


def statistics(
    batch: Mapping[str, Array], normaliser: Normaliser | None, moments: Mapping[str, Array]
) -> dict[str, Array]:
    """Return the mean and std that give a batch (samples, ...) its physical units again.

    The result is empty if the normaliser does more than compress, shift and scale.
    """
    if normaliser is not None and not is_affine(type(normaliser)):
        return {}
    history = int(batch[HISTORY].flat[0]) if HISTORY in batch else 0
    data = without_context(batch)
    shapes = {n: a.shape[1:] for n, a in data.items() if not n.endswith(SHAPES)}
    shapes |= {name: tuple(data[name + SHAPES][0]) for name in shapes if name + SHAPES in data}
    sample = {name: np.broadcast_to(0.0, shape) for name, shape in shapes.items()}
    found = {}
    for name, shape in step_shapes(sample, history).items():
        scale: tuple[Array, Array] = np.zeros(()), np.ones(())
        like = np.broadcast_to(0.0, (1, *shape))
        if supports(normaliser, HasScale):
            scale = normaliser.scale(name, like, moments)
        if law := power_law_of(normaliser, name, like, moments):
            found[LAW + name] = np.array([law]).repeat(count_samples(data), axis=0)
        dtype = np.float32
        if supports(normaliser, ChoosesPrecision):
            dtype = normaliser.dtype(name, moments)
        for prefix, values in zip((MEAN, STD), scale, strict=True):
            row = np.array(values, dtype, ndmin=1 + len(shape))
            found[prefix + name] = row.repeat(count_samples(data), axis=0)
    return found


@cache
def is_affine(normaliser: type) -> bool:
    """Return whether it only shifts and scales. A subclass that overrides `denormalise` may not."""
    for cls in normaliser.__mro__:
        if vars(cls).keys() & {"scale", "denormalise"}:
            return "scale" in vars(cls)
    return False
