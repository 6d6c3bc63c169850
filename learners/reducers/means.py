"""Compute the mean and the Gram matrix of large gradients in a single pass."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from learners.reducers.angles import gram_matrix, symmetrise
from learners.reducers.rules import MANY, mean_of_rows, row_addresses
from workflow.types import Array


def mean_with_products(offers: Sequence[Array]) -> tuple[Array, Array]:
    """Return the mean (d,) and the Gram matrix (k + 1, k + 1) of the gradients and the mean.

    Gradients are summed in order in float64, as in `mean_of_rows`.
    """
    size = len(offers[0])
    if len(offers) * size < MANY:
        update = mean_of_rows(offers)
        return update, gram_matrix([*offers, update])
    from learners.reducers import kernels  # numba

    offers = [np.ascontiguousarray(offer, np.float32) for offer in offers]
    update, half = np.empty(size, np.float32), np.zeros((len(offers) + 1, len(offers) + 1))
    kernels.put_mean_with_products(row_addresses([*offers, update]), update, half)
    return update, symmetrise(half, [*offers, update])
