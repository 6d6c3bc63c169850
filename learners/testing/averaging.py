"""Averaging among peers in memory, with virtual time: any of them may die after any message.

Everybody keeps its own vector until the mean is committed. When somebody is lost before that, those
who live begin again, with a new plan: so nobody is left with half a sum, nor waits for the dead.
Deaths are noticed by whoever watches heartbeats, and not by a peer that waits in vain.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from learners.testing.voting import StepFaults, VirtualClock
from workflow.averaging.plans import AllReducePlan, Hop, LinkCosts, after_round
from workflow.averaging.strategies import Averaging
from workflow.types import Array

SENDS_S = 0.02  # virtual seconds, on average, for a message over one link
NOTICED_S = 0.1  # until a death is known
SILENT_S = 0.5  # until somebody who says nothing is left out


@dataclass(frozen=True, kw_only=True)
class AveragingResult:
    """What came of it."""

    means: Mapping[str, Array]  # of everybody who got one
    counted: tuple[str, ...]  # whose vectors are in them
    took_s: float


class SimulatedPeers:
    """One mean. Peers are numbered in the order of their names."""

    def __init__(
        self,
        vectors: Mapping[str, Array],
        averaging: Averaging,
        *,
        faults: StepFaults,
        rng: np.random.Generator,
    ) -> None:
        self._names = sorted(vectors)
        self._vectors = [vectors[name] for name in self._names]
        self._averaging, self._rng, self._clock = averaging, rng, VirtualClock()
        self._lives = {self._names.index(n): left for n, left in faults.dies_after.items()}
        self._frozen = {self._names.index(name) for name in faults.frozen}
        self._living = list(range(len(self._names)))
        self._attempt: _Attempt | None = None

    def run(self) -> AveragingResult:
        """All that happens until every survivor has the mean."""
        for cell in self._frozen:
            self._clock.after(SILENT_S, partial(self._lose, cell))
        attempt = self._begin()
        while not attempt.committed:
            self._clock.turn()
            assert self._attempt is not None
            attempt = self._attempt
        counted = attempt.plan.members
        means = {
            self._names[cell]: np.concatenate(attempt.now[cell]) / len(counted)
            for cell in counted
            if cell in self._living and cell not in self._frozen
        }
        return AveragingResult(
            means=means,
            counted=tuple(self._names[cell] for cell in counted),
            took_s=self._clock.now_s,
        )

    def _begin(self) -> _Attempt:
        size = self._vectors[0].nbytes
        plan = self._averaging.plan(self._living, size=size, links=LinkCosts())
        pieces = {cell: np.array_split(self._vectors[cell], plan.pieces) for cell in plan.members}
        attempt = self._attempt = _Attempt(plan, pieces, send=self._send)
        for cell in plan.members:
            attempt.go_on(cell)
        return attempt

    def _send(self, cell: int, links: int, message: Callable[[], None]) -> None:
        """A message, if its sender lives so long."""
        if cell in self._frozen or self._lives.get(cell, 0) < 0:
            return
        if cell in self._lives:
            self._lives[cell] -= 1
            if self._lives[cell] < 0:
                self._clock.after(NOTICED_S, partial(self._lose, cell))
                return
        self._clock.after(SENDS_S * links * (0.5 + self._rng.random()), message)

    def _lose(self, cell: int) -> None:
        """It is known to be gone: the others go on without it, unless they are through."""
        self._living.remove(cell)
        assert self._attempt is not None
        if not self._attempt.through(self._living):
            self._begin()


class _Attempt:
    """One plan on its way; what is left of an earlier one finds nobody who listens."""

    def __init__(
        self,
        plan: AllReducePlan,
        pieces: Mapping[int, Sequence[Array]],
        *,
        send: Callable[[int, int, Callable[[], None]], None],
    ) -> None:
        self.plan, self.now, self._send = plan, dict(pieces), send
        self.committed = False
        self._through: set[int] = set()
        self._round = dict.fromkeys(plan.members, 0)
        self._came: dict[tuple[int, int], dict[Hop, Array]] = defaultdict(dict)
        self._expected = [
            {cell: sum(hop.way[-1] == cell for hop in hops) for cell in plan.members}
            for hops in plan.rounds
        ]

    def go_on(self, cell: int) -> None:
        """Send what this cell sends in its round; after the last one, say that it is through."""
        at = self._round[cell]
        if at == len(self.plan.rounds):
            self._send(cell, 1, partial(self._ends, cell))
            return
        for hop in self.plan.rounds[at]:
            if hop.way[0] == cell:
                value = self.now[cell][hop.piece]
                self._send(cell, len(hop.way) - 1, partial(self._arrive, at, hop, value))
        self._look(cell)

    def through(self, living: Sequence[int]) -> bool:
        """Whether all who live have the mean: then it stands."""
        self.committed = self.committed or self._through >= set(living)
        return self.committed

    def _arrive(self, at: int, hop: Hop, value: Array) -> None:
        self._came[hop.way[-1], at][hop] = value
        if self._round[hop.way[-1]] == at:
            self._look(hop.way[-1])

    def _look(self, cell: int) -> None:
        """Whether all has come that the round brings."""
        at = self._round[cell]
        came = self._came[cell, at]
        if len(came) == self._expected[at][cell]:
            self.now[cell] = after_round(cell, self.now[cell], came, lambda _, v: np.sum(v, axis=0))
            self._round[cell] += 1
            self.go_on(cell)

    def _ends(self, cell: int) -> None:
        self._through.add(cell)
        self.through(self.plan.members)
