"""How far offers lie from each other: all that the rules by distance need to know of them.

Each such rule is a choice of weights that depends on the distances alone. So the offers are read
twice, once for all distances and once for the sum, however many rounds the choice takes.
"""

from __future__ import annotations

import numpy as np

from learners.reducers.rules import BLOCK
from workflow.errors import DataError
from workflow.types import Array

FAR = 100  # squared distance over the usual, above which differences of distances lose digits


def squared_distances(offers: Array) -> Array:
    """Squared distances (k, k), float64; DataError naming the first value that is not finite.

    Values that differ by less than 1e-22 count as equal.
    """
    from learners.reducers import kernels  # numba, which processes with simpler rules do without

    squared = np.zeros((len(offers), len(offers)))
    kernels.add_squared_distances(np.ascontiguousarray(offers, dtype=np.float32), squared)
    too_far = np.argwhere(~np.isfinite(squared))
    if len(too_far):
        check_finite(offers)
    for i, j in too_far:  # squares beyond float32
        squared[i, j] = centred_gram(offers[i : i + 1], offers[j])[0, 0]
    return squared + squared.T


def distances_from_gram(gram: Array) -> Array:
    """Squared distances (k, k) of the vectors whose scalar products are `gram`."""
    size = np.diag(gram)
    squared = np.maximum(np.add.outer(size, size) - gram - gram.T, 0)
    np.fill_diagonal(squared, 0)
    return np.asarray(squared)


def centred_gram(offers: Array, centre: Array) -> Array:
    """Scalar products (k, k) of the offers as seen from `centre`, differences in float64."""
    gram = np.zeros((len(offers), len(offers)))
    for begin in range(0, offers.shape[1], BLOCK):
        block = offers[:, begin : begin + BLOCK].astype(np.float64)
        block -= centre[begin : begin + BLOCK]
        gram += block @ block.T
    return gram


def medoid_centred_gram(offers: Array, squared: Array) -> Array:
    """Scalar products (k, k) as seen from the offer that lies most centrally."""
    middle = int(np.median(squared, axis=1).argmin())
    away = squared[middle]
    if away.max() > FAR * np.median(away):
        return centred_gram(offers, offers[middle])
    return np.asarray((np.add.outer(away, away) - squared) / 2)


def check_finite(offers: Array) -> None:
    """DataError for the first offer with a value that is not finite, and where that is."""
    for number, offer in enumerate(offers):
        wrong = np.flatnonzero(~np.isfinite(offer))
        if len(wrong):
            raise DataError(
                f"offer {number}: wanted finite values, got {offer[wrong[0]]} at {wrong[0]:,}: it "
                "is not known how far it lies from others. Set it aside, as the reducer does."
            )
