"""Apply the stages that need all frames in stream order: a time window and those after it.

They run in the driver, so a window does not depend on which actor read a box, survives the loss of
any actor, and is part of every checkpoint. Actors send only the arrays that these stages use.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.errors import PayloadLost
from workflow.ingest import chain as chains
from workflow.protocols import Normaliser, Transform
from workflow.runtime.executor import Executor
from workflow.types import Array, Dropped, Frame, Key, Sample


@dataclass
class OrderedResult:
    """The samples of one iteration. `packs` refers to one list per shard, and an empty one."""

    packs: tuple[Any, ...] = ()
    made: list[Key] = field(default_factory=list)
    dropped: list[Dropped] = field(default_factory=list)
    moments: dict[Key, Mapping[str, Array]] = field(default_factory=dict)
    kept_bytes: int = 0


class OrderedStages:
    """Turns the frames that transform actors prepared into samples."""

    def __init__(
        self,
        host: Executor,
        chain: Sequence[Transform],
        normaliser: Normaliser | None,
        *,
        seed: int,
        shards: int,
    ) -> None:
        self._host, self._normaliser, self._seed, self._shards = host, normaliser, seed, shards
        self._chain = copy.deepcopy(tuple(chain))
        windows = chains.time_windows(self._chain)
        assert windows is not None
        self.windows = windows

    def apply(
        self, packs: Sequence[tuple[Any, ...]], shards: Mapping[int, int], *, held_out: bool
    ) -> OrderedResult:
        """Process one iteration. Frames that were lost with their host are not in the result."""
        frames = [frame for pack in packs for frame in self._fetch(pack[-1])]
        samples: list[list[Sample]] = [[] for _ in range(self._shards + 1)]
        result = OrderedResult()
        self.windows.held_out = held_out
        for frame in sorted(frames, key=lambda frame: frame.key):
            made = chains.finish(self._chain, frame, seed=self._seed)
            if isinstance(made, Dropped):
                result.dropped.append(made)
                continue
            result.made.append(made.key)
            result.kept_bytes += sum(array.nbytes for array in made.arrays.values())
            if self._normaliser is not None and not held_out:
                result.moments[made.key] = self._normaliser.measure(made)
            samples[shards[made.box.index]].append(made)
        result.packs = tuple(self._host.keep(some) for some in samples) if result.made else ()
        return result

    def _fetch(self, payload: Any) -> list[Frame]:
        try:
            return list(self._host.fetch(payload))
        except PayloadLost:
            return []


def ordered_stages(
    host: Executor,
    chain: Sequence[Transform],
    normaliser: Normaliser | None,
    *,
    seed: int,
    shards: int,
) -> OrderedStages | None:
    """Return the driver's part of a chain, or None if the actors apply all of it."""
    if chains.time_windows(chain) is None:
        return None
    return OrderedStages(host, chain, normaliser, seed=seed, shards=shards)
