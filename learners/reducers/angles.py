"""Gradient norms and angles, computed from the Gram matrix."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from workflow.data.types import Array

FEW = 8  # up to this many vectors, separate dot products are faster
WIDE = 65536  # values per block, sized for the CPU cache
BLOCK = 8192  # block size for many vectors or float64
SMALL, LARGE = 1e-30, 1e30  # range of squared norms for which float32 suffices
NOTHING = 1e-12  # a sum of unit vectors with a smaller squared norm has no direction


def gram_matrix(vectors: Array | Sequence[Array]) -> Array:
    """Return the Gram matrix (k, k) of k vectors (d,), using float64 where needed."""
    if not len(vectors):
        return np.zeros((0, 0))
    with np.errstate(over="ignore", invalid="ignore"):
        half = _gram_of_few(vectors) if len(vectors) <= FEW else _gram_of_many(vectors)
    return symmetrise(half, vectors)


def symmetrise(half: Array, vectors: Array | Sequence[Array]) -> Array:
    """Complete a lower-triangular float32 Gram matrix; recompute in float64 if out of range."""
    if all(SMALL < square < LARGE for square in half.diagonal().tolist()):
        return mirrored(half)
    return _in_blocks(vectors)


def mirrored(lower: Array) -> Array:
    """Return the symmetric matrix with this lower triangle."""
    return np.where(_lower_triangle(len(lower)), lower, lower.T)


@lru_cache(maxsize=8)
def _lower_triangle(size: int) -> Array:
    return np.tri(size, dtype=bool)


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
    """Return the Euclidean norms (k,) from a Gram matrix."""
    return np.asarray(np.sqrt(gram.diagonal()))


def cosines(gram: Array) -> Array:
    """Return the pairwise cosines (k, k), with 0 for zero vectors."""
    norms = lengths(gram)
    size = norms[:, None] * norms
    return np.asarray(np.divide(gram, size, out=np.zeros(gram.shape, gram.dtype), where=size > 0))


def agreement(gram: Array) -> Array:
    """Return the cosine (k,) between each vector and the sum of the others' unit vectors.

    Unit vectors keep a large Byzantine gradient from outweighing honest ones. Unlike the cosine to
    the update, this never compares a gradient with itself. The result is 0 for a zero vector or
    where the others cancel.
    """
    cosine = cosines(gram)
    own = cosine.diagonal()
    to_others = cosine.sum(axis=1) - own
    squared = cosine.sum() - 2 * to_others - own  # squared norm of the others' summed unit vectors
    some = squared > NOTHING
    return np.asarray(np.where(some, to_others / np.sqrt(np.where(some, squared, 1)), 0))
