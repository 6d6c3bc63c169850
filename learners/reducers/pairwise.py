"""Pairwise gradient distances for the distance-based rules.

These rules derive their weights from distances alone. However many iterations that takes, the
gradients are read only twice: for the distances and for the weighted sum.
"""

from __future__ import annotations

import numpy as np

from learners.reducers.rules import BLOCK
from workflow.errors import DataError
from workflow.types import Array

FAR = 100  # above this multiple of the median, differences of squared distances lose precision


def squared_distances(gradients: Array) -> Array:
    """Return the squared distances (k, k) between gradients (k, d), in float64.

    Values that differ by less than 1e-22 count as equal.

    Raises:
        DataError: A value is not finite.
    """
    from learners.reducers import kernels  # imported lazily: simpler rules do not need numba

    squared = np.zeros((len(gradients), len(gradients)))
    kernels.add_squared_distances(np.ascontiguousarray(gradients, dtype=np.float32), squared)
    too_far = np.argwhere(~np.isfinite(squared))
    if len(too_far):
        check_finite(gradients)
    for i, j in too_far:  # the squares overflowed float32
        squared[i, j] = centred_gram(gradients[i : i + 1], gradients[j])[0, 0]
    return squared + squared.T


def distances_from_gram(gram: Array) -> Array:
    """Return the squared distances (k, k) from a Gram matrix."""
    size = np.diag(gram)
    squared = np.maximum(np.add.outer(size, size) - gram - gram.T, 0)
    np.fill_diagonal(squared, 0)
    return np.asarray(squared)


def centred_gram(gradients: Array, centre: Array) -> Array:
    """Return the Gram matrix (k, k) of the gradients minus `centre`, computed in float64."""
    gram = np.zeros((len(gradients), len(gradients)))
    for begin in range(0, gradients.shape[1], BLOCK):
        block = gradients[:, begin : begin + BLOCK].astype(np.float64)
        block -= centre[begin : begin + BLOCK]
        gram += block @ block.T
    return gram


def medoid_centred_gram(gradients: Array, squared: Array) -> Array:
    """Return the Gram matrix (k, k) centred on the most central gradient."""
    middle = int(np.median(squared, axis=1).argmin())
    away = squared[middle]
    if away.max() > FAR * np.median(away):
        return centred_gram(gradients, gradients[middle])
    return np.asarray((np.add.outer(away, away) - squared) / 2)


def check_finite(gradients: Array) -> None:
    """Raise DataError with the position of the first non-finite gradient value."""
    for number, gradient in enumerate(gradients):
        wrong = np.flatnonzero(~np.isfinite(gradient))
        if len(wrong):
            raise DataError(
                f"Gradient {number} contains {gradient[wrong[0]]} at index {wrong[0]:,}, so its "
                "distance to the others is undefined. Filter out non-finite gradients first, as "
                "the reducer does."
            )
