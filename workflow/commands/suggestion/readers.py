"""Choose the readers of a particle source from its ranks."""

from __future__ import annotations

import math

MANY_RANKS = 64  # beyond which training has no use for most boxes of an output
BOXES = 16  # that are then read
PARTICLES_PER_READER = 2**23  # of an output, which a reader holds until it has subsampled them
MAX_READERS = 8  # each of them gets the metadata of all ranks


def choose_readers(ranks: int, particles: int) -> tuple[int, int]:
    """Return the number of readers for such outputs, and the boxes of each, or 0 for all."""
    if ranks <= MANY_RANKS:
        return min(2, ranks), 0
    readers = min(MAX_READERS, math.ceil(particles * BOXES / ranks / PARTICLES_PER_READER))
    return readers, math.ceil(BOXES / readers)
