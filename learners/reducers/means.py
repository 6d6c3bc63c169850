"""Compute the mean and the Gram matrix of large gradients in a single pass."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from learners.reducers.angles import FEW, cosines, gram_matrix, symmetrise
from learners.reducers.mixing import euclidean_norm
from learners.reducers.rules import MANY, mean_of_rows, row_addresses
from workflow.data.types import Array

WORK = 2**24  # multiplications up to which all pairwise products are exact


def mean_and_gram(gradients: Sequence[Array], out: Array | None = None) -> tuple[Array, Array]:
    """Return the mean (d,) and the Gram matrix (k + 1, k + 1) of the gradients and the mean.

    Gradients are summed in order in float64, as in `mean_of_rows`, into `out` if given. To keep the
    cost linear in k, the angles between more than 8 large gradients are estimated from a subset of
    their values. Norms and angles to the mean are always exact.
    """
    k, size = len(gradients), len(gradients[0])
    update = np.empty(size, np.float32) if out is None else out
    exact = k <= FEW or k * k * size <= WORK
    if k * size < MANY:
        update[:] = mean_of_rows(gradients)
        return update, gram_matrix([*gradients, update]) if exact else _estimate(gradients, update)
    from learners.reducers import kernels  # numba

    gradients = [np.ascontiguousarray(gradient, np.float32) for gradient in gradients]
    addresses, half = row_addresses([*gradients, update]), np.zeros((k + 1, k + 1))
    if not exact:
        kernels.put_sum(addresses[:-1], np.ones(k), k, update)
        return update, _estimate(gradients, update)
    kernels.put_mean_with_products(addresses, update, half)
    return update, symmetrise(half, [*gradients, update])


def _estimate(gradients: Sequence[Array], update: Array) -> Array:
    rows = [*gradients, update]
    stride = 2 * len(gradients) + 1  # odd, so that it does not follow a column of a weight matrix
    norms = np.array([euclidean_norm(row) for row in rows])
    with np.errstate(over="ignore", invalid="ignore"):
        gram = cosines(gram_matrix([row[::stride] for row in rows])) * np.outer(norms, norms)
        to_mean = np.array([row @ update for row in rows])
    gram[-1] = gram[:, -1] = np.where(np.isfinite(to_mean), to_mean, gram[-1])
    np.fill_diagonal(gram, norms**2)
    return np.asarray(gram)
