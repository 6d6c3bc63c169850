"""Released functions of distances and mixing. The rules now start from `precise_gram`."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from learners.reducers.pairwise import check_finite
from learners.reducers.rules import BLOCK, takes_blocks
from workflow.protocols import Rule
from workflow.types import Array


def squared_distances(gradients: Array) -> Array:
    """Return the squared distances (k, k) between gradients (k, d), or raise DataError."""
    check_finite(gradients)
    squared = np.zeros((len(gradients), len(gradients)))
    for begin in range(0, gradients.shape[1], BLOCK):
        block = gradients[:, begin : begin + BLOCK].astype(np.float64)
        for i, row in enumerate(block):
            squared[i, :i] += np.square(block[:i] - row).sum(axis=1)
    return squared + squared.T


def medoid_centred_gram(gradients: Array, squared: Array) -> Array:
    """Return the Gram matrix (k, k) centred on the most central gradient."""
    return centred_gram(gradients, gradients[np.median(squared, axis=1).argmin()])


def centred_gram(gradients: Array, centre: Array) -> Array:
    """Return the Gram matrix (k, k) of the gradients minus `centre`, computed in float64."""
    gram = np.zeros((len(gradients), len(gradients)))
    for begin in range(0, gradients.shape[1], BLOCK):
        block = gradients[:, begin : begin + BLOCK].astype(np.float64)
        block -= centre[begin : begin + BLOCK]
        gram += block @ block.T
    return gram


def aggregate_transformed(
    shape: tuple[int, int], put: Callable[[int, int, Array], None], rule: Rule
) -> Array:
    """Apply a rule to gradients (k, d) whose columns `put(begin, end, block)` writes."""
    rows, size = shape
    width = BLOCK if takes_blocks(rule) else size
    updates = []
    for begin in range(0, size, width):
        block = np.empty((rows, min(width, size - begin)), np.float32)
        put(begin, begin + block.shape[1], block)
        updates.append(rule(block))
    return np.concatenate(updates)
