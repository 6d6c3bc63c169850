"""Divide a flat gradient into buckets, by the order in which the backward pass completes it.

A bucket is a run of neighbouring parameters, so it is sent from its place in the flat gradient.
It is complete once its last gradient has arrived.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

CALL_VALUES = 2**12  # one more call costs as much as so many values that wait for a whole pass
USUAL_BUCKETS = 16  # for a large model whose gradients arrive from back to front


def choose_buckets(sizes: Sequence[int], arrival: Sequence[int]) -> list[range]:
    """Return the parameters of each bucket, in the order in which the buckets are complete.

    The buckets minimise the sum of `size * time of completion + cost of a call`, where time is the
    share of the gradient that has been computed.

    Args:
        sizes: The number of values of each parameter.
        arrival: The parameters' indices, in the order in which their gradients arrived. Any others
            count as complete at the end of the pass.
    """
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    times = np.ones(len(sizes))
    times[[*arrival]] = np.cumsum([sizes[i] for i in arrival]) / max(1, offsets[-1])
    call = max(CALL_VALUES, offsets[-1] / (2 * USUAL_BUCKETS**2))

    least_cost = np.zeros(len(sizes) + 1)  # of the first so many parameters
    last_start = np.zeros(len(sizes) + 1, int)  # of the last bucket in that division
    for end in range(1, len(sizes) + 1):
        complete_at = np.maximum.accumulate(times[:end][::-1])[::-1]
        costs = least_cost[:end] + (offsets[end] - offsets[:end]) * complete_at + call
        last_start[end] = costs.argmin()
        least_cost[end] = costs.min()

    buckets = []
    end = len(sizes)
    while end:
        buckets.append(range(last_start[end], end))
        end = buckets[-1].start
    return sorted(buckets, key=lambda bucket: times[bucket].max())
