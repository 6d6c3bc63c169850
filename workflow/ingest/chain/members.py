"""Keep the members of an ensemble apart in the stages that remember earlier iterations."""

from __future__ import annotations

import copy
from collections.abc import Sequence

from workflow.data.abilities.transform_abilities import Remembers, supports
from workflow.data.protocols import Transform
from workflow.data.types import Frame


class MemberChains:
    """A private copy of a chain. Time windows and stages keep the boxes apart themselves."""

    def __init__(self, chain: Sequence[Transform]) -> None:
        self.shared = copy.deepcopy(tuple(chain))
        self._unused = {i: stage for i, stage in enumerate(chain) if supports(stage, Remembers)}
        self._chains: dict[int, tuple[Transform, ...]] = {}

    def of(self, frame: Frame) -> tuple[Transform, ...]:
        """Return the stages for a frame's member."""
        member = frame.member
        if member is None or not self._unused:
            return self.shared
        if member.index not in self._chains:
            alive = self._chains if member.running is None else member.running
            self._chains = {i: chain for i, chain in self._chains.items() if i in alive}
            own = copy.deepcopy(self._unused)
            self._chains[member.index] = tuple(own.get(i, s) for i, s in enumerate(self.shared))
        return self._chains[member.index]
