"""The mean of many long offers and all angles between them, in one look at each value."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from learners.reducers.angles import gram_matrix, symmetrise
from learners.reducers.rules import MANY, mean_of_rows, row_addresses
from workflow.types import Array


def mean_with_products(offers: Sequence[Array]) -> tuple[Array, Array]:
    """The mean (d,) of k offers, and the scalar products (k + 1, k + 1) of them and, last, of it.

    Added from the first offer to the last in float64, as `mean_of_rows` does.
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
