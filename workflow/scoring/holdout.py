"""Choose the simulations of an ensemble, or the trajectories of a file, that are held out."""

from __future__ import annotations

from functools import lru_cache

import numpy as np

PURPOSE = 2  # of the draws, among those that an ensemble derives from its seed


@lru_cache(maxsize=1024)
def holds_out_member(index: int, *, every: int, seed: int, count: int | None) -> bool:
    """Return whether a member is the random one of its group of `every` that is for validation.

    A fixed stride would hold out a whole region of a parameter grid or of a Sobol sequence.

    Args:
        index: The member's position.
        every: The size of a group.
        seed: That of the draws.
        count: The number of members. If it is unknown, the first group holds out its second
            member, so that any two members give a validation set.
    """
    size = every if count is None else max(2, min(every, count))
    group, place = divmod(index, size)
    if count is None and not group:
        return place == 1
    rng = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(PURPOSE, group)))
    return place == int(rng.integers(size))


def holds_out_trajectory(index: int, every: int) -> bool:
    """Apply that rule to the trajectories in files, which all runs then divide alike."""
    return holds_out_member(index, every=every, seed=0, count=None)
