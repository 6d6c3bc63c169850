"""The Artificial Scientist's replay (Kelling et al. 2025), reimplemented from its description.

Each batch draws from a buffer of the 10 most recent samples and from a reservoir of 20. The
published sampler takes only the first reservoir slots, as many as a batch needs, and shuffles
those. Samples in the other slots are never replayed.

    replay: {recent: 10, reservoir: 20, draw: "benchmarks.peers.published_replay:FirstSlots"}
"""

from __future__ import annotations

import random
from dataclasses import dataclass

import numpy as np

from learners.protocols import ReservoirView
from workflow.data.types import Array, Sample


@dataclass(frozen=True, kw_only=True)
class FirstSlots:
    """To draw: the first places of the reservoir, shuffled."""

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        return rng.permutation(count)


class PublishedBuffer:
    """The buffer as a whole: Python lists of samples, arrays stacked anew for each batch."""

    def __init__(self, *, now: int, memory: int, rows: int, seed: int) -> None:
        self._now_size, self._memory_size, self._rows = now, memory, rows
        self._random = random.Random(seed)
        self._now: list[Sample] = []
        self._memory: list[Sample] = []
        self._offered = 0

    def insert(self, sample: Sample) -> None:
        """The newest in; the oldest of the now-buffer is offered to the memory."""
        self._now.append(sample)
        if len(self._now) > self._now_size:
            self._remember(self._now.pop(0))

    def _remember(self, sample: Sample) -> None:
        self._offered += 1
        if len(self._memory) < self._memory_size:
            self._memory.append(sample)
        elif (place := self._random.randrange(self._offered)) < self._memory_size:
            self._memory[place] = sample

    def batch(self) -> dict[str, Array]:
        """Half from the now-buffer, half from the memory once it has as many."""
        half = self._rows // 2
        replayed = self._memory[:half] if len(self._memory) >= half else []
        self._random.shuffle(replayed)
        return stacked(self._random.sample(self._now, half) + replayed)


def stacked(samples: list[Sample]) -> dict[str, Array]:
    """Their arrays, one behind the other (rows, ...)."""
    return {name: np.stack([s.arrays[name] for s in samples]) for name in samples[0].arrays}
