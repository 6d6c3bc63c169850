"""Estimate each member's current loss from the losses of micro-batches.

Learners report one loss per micro-batch, the mean over samples of several members. Batches mix the
members differently, so their losses can be recovered without evaluating the model again:

    loss of a batch = level of its period of training x mean loss of its samples' members

The fit is a Richardson-Lucy deconvolution, whose results stay positive.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np

PERIODS = 16  # in each, the model is taken as constant
MIN_PERIOD = 32  # observations
ITERATIONS = 100
TINY = 1e-12  # of the largest loss


class Observation(NamedTuple):
    """The mean loss of some samples, and the member of each."""

    members: Sequence[int]
    loss: float


def member_losses(observations: Sequence[Observation]) -> dict[int, float]:
    """Return the loss of each member that occurs, as of the last of the observations."""
    if not observations:
        return {}
    sizes = np.array([len(observation.members) for observation in observations])
    rows = np.repeat(np.arange(len(sizes)), sizes)  # the observation of each sample
    owners = np.fromiter(chain.from_iterable(o.members for o in observations), np.int64)
    members, columns = np.unique(owners, return_inverse=True)
    samples = np.bincount(columns)
    reported = np.array([observation.loss for observation in observations])
    # A log-likelihood can be negative. Its lowest members then lie well below its lowest batches.
    offset = reported.min() - 4 * np.ptp(reported) if reported.min() < 0 else 0.0
    unit = reported.max() - offset or 1.0
    observed = np.maximum((reported - offset) / unit, TINY)
    periods = min(PERIODS, max(1, len(sizes) // MIN_PERIOD))
    period = np.arange(len(sizes)) * periods // len(sizes)

    losses = np.full(len(members), observed.mean())
    levels = np.ones(periods)
    for _ in range(ITERATIONS):
        expected = np.bincount(rows, losses[columns]) / sizes
        ratios = observed / (levels[period] * expected)
        losses *= np.bincount(columns, ratios[rows]) / samples
        expected = np.bincount(rows, losses[columns]) / sizes
        levels = np.bincount(period, observed) / np.bincount(period, expected)
    current = losses * levels[-1] * unit + offset
    return dict(zip(members.tolist(), current.tolist(), strict=True))
