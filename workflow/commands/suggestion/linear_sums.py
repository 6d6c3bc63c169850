"""Find the sums across channels that no cell changes, such as the mass of each element."""

from __future__ import annotations

import numpy as np

from workflow.data.types import Array

LARGEST_CHANGE = 1e-6  # of a sum, in units of the sizes of its channels
GAP = 100.0  # by which every other combination of the channels must change more
SIGNIFICANT = 10.0  # a coefficient, in units of its standard error
LEAST_NOISE = 1e-12  # of a sum; a solver's rounding is not random enough to resolve less
ROWS_PER_CHANNEL = 4  # at least, so that no sum fits by chance


def kept_sums(before: Array, after: Array) -> Array:
    """Return their coefficients (sums, channels), given states (channels, rows).

    They span the null space of the changes. Each has a leading channel with the coefficient 1,
    which the others lack. A channel that never changes is in none.
    """
    from scipy.linalg import qr

    is_valid = np.isfinite(before + after).all(axis=0) & (before != after).any(axis=0)
    sizes = np.maximum(abs(before), abs(after)).max(axis=1, where=is_valid, initial=0)
    changes = (after - before)[:, is_valid] / np.where(sizes > 0, sizes, 1)[:, None]
    (changing,) = np.nonzero(abs(changes).max(axis=1, initial=0) > GAP * LARGEST_CHANGE)
    changes = np.unique(changes[changing].T, axis=0)
    if len(changing) < 2 or len(changes) < ROWS_PER_CHANNEL * len(changing):
        return np.zeros((0, len(before)))
    _, values, directions = np.linalg.svd(changes / np.sqrt(len(changes)), full_matrices=False)
    values = np.maximum(values, np.finfo(float).eps)
    is_null = (values[1:] < LARGEST_CHANGE) & (GAP * values[1:] < values[:-1])
    if not is_null.any():
        return np.zeros((0, len(before)))
    null = directions[1 + int(is_null.argmax()) :]
    leading = qr(null, mode="r", pivoting=True)[1][: len(null)]
    others = np.setdiff1d(range(len(changing)), leading)
    sums = np.zeros((len(null), len(before)))
    for row, lead in zip(sums, sorted(leading), strict=True):
        terms, coefficients = _significant_terms(changes, lead, others)
        row[changing[lead]] = 1.0
        row[changing[terms]] = coefficients * sizes[changing[lead]] / sizes[changing[terms]]
    return sums


def _significant_terms(changes: Array, lead: int, others: Array) -> tuple[Array, Array]:
    """Cancel one column by others. A trace channel could otherwise get any coefficient."""
    while True:
        inverse = np.linalg.pinv(changes[:, others], rtol=0)
        coefficients = -inverse @ changes[:, lead]
        noise = max((changes[:, lead] + changes[:, others] @ coefficients).std(), LEAST_NOISE)
        margins = abs(coefficients) - SIGNIFICANT * noise * np.linalg.norm(inverse, axis=1)
        if len(others) == 1 or margins.min() > 0:
            return others, coefficients
        others = np.delete(others, (abs(coefficients) / np.linalg.norm(inverse, axis=1)).argmin())
