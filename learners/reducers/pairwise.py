"""The inner products and distances of gradients, from which rules decide."""

from __future__ import annotations

import numpy as np

from learners.reducers.angles import mirrored
from workflow.data.types import Array
from workflow.errors import DataError


def precise_gram(gradients: Array) -> Array:
    """Return the Gram matrix (k, k) of float32 gradients, computed in float64.

    It cannot overflow, and gives distances about as precisely as float32 holds the gradients. A
    huge or non-finite gradient affects only its own row and column.
    """
    from learners.reducers import tensors  # imported lazily: PyTorch is slow to load

    return mirrored(tensors.inner_products(tensors.from_array(gradients)).numpy())


def distances_from_gram(gram: Array) -> Array:
    """Return the squared distances (k, k) from a Gram matrix."""
    size = np.diag(gram)
    squared = np.add.outer(size, size)
    squared -= gram
    squared -= gram.T
    np.maximum(squared, 0, out=squared)
    np.fill_diagonal(squared, 0)
    return np.asarray(squared)


def recentred(gram: Array) -> Array:
    """Return the Gram matrix (k, k) of the gradients minus the most central one."""
    squared = distances_from_gram(gram)
    middle = np.median(squared, axis=1).argmin()
    centred = gram - np.add.outer(gram[middle], gram[middle]) + gram[middle, middle]
    np.fill_diagonal(centred, squared[middle])
    is_middle = squared[middle] == 0
    centred[is_middle] = centred[:, is_middle] = 0
    return np.asarray(centred)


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
