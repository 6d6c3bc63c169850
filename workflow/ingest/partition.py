"""Who gets what: samples to shards, parts to learners. Pure functions.

Boxes to readers: workflow/ingest/assignments.py.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from workflow.types import Box


def shard_of(stream: str, iteration: int, place: int, shards: int) -> int:
    """The shard of a sample, by (stream, iteration, place of its box in the iteration).

    Neighbouring boxes go to different shards and the start turns with the iteration, so that
    every shard sees every producer and every region: a shard that knew only one region would look
    like a liar to a robust rule.
    """
    turn = zlib.crc32(f"{stream}/{iteration}".encode())
    return (turn + place) % shards


def shards_of(stream: str, iteration: int, boxes: Iterable[Box], shards: int) -> dict[int, int]:
    """The shard of each box of an iteration, by box index."""
    ordered = sorted(box.index for box in boxes)
    return {i: shard_of(stream, iteration, place, shards) for place, i in enumerate(ordered)}


def assign_micro_batches(step: int, learners: Sequence[str], parts: int) -> dict[str, int]:
    """The part that each learner takes in a training step: it turns by one place a step.

    With fewer learners than parts some parts wait for their turn; with more, the first parts are
    taken twice.
    """
    return {name: (i + step) % parts for i, name in enumerate(sorted(learners))}


def is_held_out(ordinal: int, every: int) -> bool:
    """Whether the so-manyth iteration of a run is kept aside: the middle one of every `every`."""
    return ordinal % every == every // 2


class HeldOutSelector:
    """Chooses the iterations that are kept aside, of those that samples are made of.

    A simulation that is started again computes the same ones again: they stay what they were, so
    that what tests the model is never trained on.
    """

    def __init__(self, every: int) -> None:
        self._every = every
        self._seen = 0
        self.known: set[int] = set()  # iteration numbers that have been decided
        self._chosen: set[int] = set()

    def choose(self, iteration: int) -> bool:
        """Whether this one is kept aside."""
        if iteration not in self.known and is_held_out(self._seen, self._every):
            self._chosen.add(iteration)
        self.known.add(iteration)
        self._seen += 1
        return iteration in self._chosen

    def state(self, *, ahead: int) -> dict[str, Any]:
        """The last few, so many as are `ahead`, will be chosen from again."""
        return {"seen": self._seen - ahead, "chosen": sorted(self._chosen)}

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._seen = state["seen"]
        self._chosen = set(state["chosen"])
