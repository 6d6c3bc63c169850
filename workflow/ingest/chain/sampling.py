"""The random draws for a frame. They depend on the seed and the box, not on who reads it."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping, Sequence
from functools import partial

import numpy as np

from workflow.data.arrays.ranges import Draw, Ranges, RangeSampling, all_equal
from workflow.data.protocols import Transform
from workflow.data.types import Dropped, Frame, Key
from workflow.ingest.chain.description import partial_reads


def frame_rng(seed: int, key: Key, *, before: str = "") -> np.random.Generator:
    """Return a random generator for one frame.

    Args:
        seed: The seed of the run.
        key: The frame's stream, iteration and box.
        before: Selects an independent generator, such as that for reading the species of this name.
    """
    stream = zlib.crc32(key.stream.encode())
    purpose = (zlib.crc32(before.encode()),) if before else ()
    sequence = np.random.SeedSequence([seed, stream, key.iteration, key.box], spawn_key=purpose)
    return np.random.default_rng(sequence)


def draw_ranges(chain: Sequence[Transform], *, seed: int) -> Draw | None:
    """Return a function that chooses the particles to read, or None to read them all."""
    samplings = partial_reads(chain)
    return partial(_draw, samplings, seed) if samplings else None


def _draw(
    samplings: Mapping[str, RangeSampling], seed: int, key: Key, species: str, count: int
) -> Ranges | None:
    if species not in samplings:
        return None
    return samplings[species].draw(count, frame_rng(seed, key, before=species))


def except_unequal(draw: Draw, weights: Sequence[Frame | Dropped]) -> Draw:
    """Return a draw that reads a species in full in the boxes where its weights differ.

    Ranges could miss the few particles that carry most of the weight.
    """
    unequal = {
        (frame.box.index, path.split("/")[0])
        for frame in weights
        if isinstance(frame, Frame)
        for path, array in frame.arrays.items()
        if not all_equal(array)
    }
    return partial(_draw_except, draw, unequal)


def _draw_except(
    draw: Draw, whole: Collection[tuple[int, str]], key: Key, species: str, count: int
) -> Ranges | None:
    return None if (key.box, species) in whole else draw(key, species, count)
