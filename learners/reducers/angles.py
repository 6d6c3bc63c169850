"""Lengths of offers and angles between them, all from the products of each with each."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from workflow.types import Array

FEW = 8  # vectors, for which one product at a time is faster
WIDE = 65536  # values at a time: they stay in the processor's cache
BLOCK = 8192  # likewise, of many vectors in float64
SMALL, LARGE = 1e-30, 1e30  # squared lengths between which float32 is enough
NOTHING = 1e-12  # a sum of directions that is shorter, squared, has no direction


def gram_matrix(vectors: Array | Sequence[Array]) -> Array:
    """Scalar products (k, k) of k vectors (d,); in float64 where float32 might not do."""
    if not len(vectors):
        return np.zeros((0, 0))
    with np.errstate(over="ignore", invalid="ignore"):
        half = _gram_of_few(vectors) if len(vectors) <= FEW else _gram_of_many(vectors)
    return symmetrise(half, vectors)


def symmetrise(half: Array, vectors: Array | Sequence[Array]) -> Array:
    """All products of vectors from those up to the diagonal, which were made in float32."""
    if np.all((np.diag(half) > SMALL) & (np.diag(half) < LARGE)):
        return np.asarray(np.tril(half) + np.tril(half, -1).T)
    return _in_blocks(vectors)


def _gram_of_few(vectors: Array | Sequence[Array]) -> Array:
    gram = np.zeros((len(vectors), len(vectors)))
    for begin in range(0, len(vectors[0]), WIDE):
        block = [vector[begin : begin + WIDE] for vector in vectors]
        for i, some in enumerate(block):
            for j, other in enumerate(block[: i + 1]):
                gram[i, j] += np.dot(some, other)
    return gram


def _gram_of_many(vectors: Array | Sequence[Array]) -> Array:
    gram = np.zeros((len(vectors), len(vectors)))
    rows = np.asarray(vectors, np.float32)
    for begin in range(0, rows.shape[1], BLOCK):
        block = rows[:, begin : begin + BLOCK]
        gram += block @ block.T
    return gram


def _in_blocks(vectors: Array | Sequence[Array]) -> Array:
    size = len(vectors[0]) if len(vectors) else 0
    gram = np.zeros((len(vectors), len(vectors)))
    room = np.empty((len(vectors), min(size, BLOCK)))
    for begin in range(0, size, BLOCK):
        block = room[:, : size - begin]
        for row, vector in zip(block, vectors, strict=True):
            row[:] = vector[begin : begin + BLOCK]
        gram += block @ block.T
    return gram


def lengths(gram: Array) -> Array:
    """Euclidean lengths (k,) of the vectors whose products are `gram`."""
    return np.asarray(np.sqrt(np.diag(gram)))


def cosines(gram: Array) -> Array:
    """Cosines (k, k) of the angles between them; 0 for a null vector."""
    size = np.outer(lengths(gram), lengths(gram))
    return np.asarray(np.divide(gram, size, out=np.zeros_like(gram), where=size > 0))


def agreement(gram: Array) -> Array:
    """Cosine (k,) of the angle between each vector and the sum of the others' directions.

    Directions have length 1: so a long lie weighs no more than an honest offer, and no offer is
    compared with itself, as it is in an update. 0 for a null vector, and where the others cancel.
    """
    cosine = cosines(gram)
    own = np.diag(cosine)
    to_others = cosine.sum(axis=1) - own
    squared = cosine.sum() - 2 * to_others - own  # length of the sum of the others' directions
    some = squared > NOTHING
    return np.asarray(np.where(some, to_others / np.sqrt(np.where(some, squared, 1)), 0))
