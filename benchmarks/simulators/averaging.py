"""Simulate peer averaging in virtual time, where any peer may crash after any message.

Each peer keeps its vector until the mean is committed. If a peer is lost earlier, the survivors
restart with a new plan, so none keeps a partial sum or waits forever. Crashes are detected by a
heartbeat monitor, not by the waiting peers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from benchmarks.simulators.voting import StepFaults, VirtualClock
from workflow.averaging.plans import AllReducePlan, Hop, LinkCosts, after_round
from workflow.averaging.strategies import Averaging
from workflow.data.types import Array

SENDS_S = 0.02  # virtual seconds, on average, for a message over one link
NOTICED_S = 0.1  # delay until a crash is detected
SILENT_S = 0.5  # timeout for an unresponsive peer


@dataclass(frozen=True, kw_only=True)
class AveragingResult:
    """The outcome of one simulated all-reduce."""

    means: Mapping[str, Array]  # by surviving peer
    counted: tuple[str, ...]  # peers whose vectors are included in the mean
    took_s: float


class SimulatedPeers:
    """Simulate one all-reduce. Peers are numbered in the order of their names."""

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
        self._averaging = averaging
        self._rng = rng
        self._clock = VirtualClock()
        self._lives = {self._names.index(n): left for n, left in faults.dies_after.items()}
        self._frozen = {self._names.index(name) for name in faults.frozen}
        self._living = list(range(len(self._names)))
        self._attempt: _Attempt | None = None

    def run(self) -> AveragingResult:
        """Run until every survivor has the mean."""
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
        """Schedule a message unless its sender is unresponsive or has crashed."""
        if cell in self._frozen or self._lives.get(cell, 0) < 0:
            return
        if cell in self._lives:
            self._lives[cell] -= 1
            if self._lives[cell] < 0:
                self._clock.after(NOTICED_S, partial(self._lose, cell))
                return
        self._clock.after(SENDS_S * links * (0.5 + self._rng.random()), message)

    def _lose(self, cell: int) -> None:
        """Remove a lost peer and restart, unless the survivors have already finished."""
        self._living.remove(cell)
        assert self._attempt is not None
        if not self._attempt.through(self._living):
            self._begin()


class _Attempt:
    """One execution of a plan, isolated from the messages of earlier attempts."""

    def __init__(
        self,
        plan: AllReducePlan,
        pieces: Mapping[int, Sequence[Array]],
        *,
        send: Callable[[int, int, Callable[[], None]], None],
    ) -> None:
        self.plan = plan
        self.now = dict(pieces)
        self._send = send
        self.committed = False
        self._through: set[int] = set()
        self._round = dict.fromkeys(plan.members, 0)
        self._arrived: dict[tuple[int, int], dict[Hop, Array]] = defaultdict(dict)
        self._expected = [
            {cell: sum(hop.way[-1] == cell for hop in hops) for cell in plan.members}
            for hops in plan.rounds
        ]

    def go_on(self, cell: int) -> None:
        """Send a peer's messages for its round, or report completion after the last round."""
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
        """Commit if all living peers have the mean, and return whether it is committed."""
        self.committed = self.committed or self._through >= set(living)
        return self.committed

    def _arrive(self, at: int, hop: Hop, value: Array) -> None:
        self._arrived[hop.way[-1], at][hop] = value
        if self._round[hop.way[-1]] == at:
            self._look(hop.way[-1])

    def _look(self, cell: int) -> None:
        """Advance a peer to the next round once all its messages have arrived."""
        at = self._round[cell]
        arrived = self._arrived[cell, at]
        if len(arrived) == self._expected[at][cell]:
            self.now[cell] = after_round(
                cell, self.now[cell], arrived, lambda _, v: np.sum(v, axis=0)
            )
            self._round[cell] += 1
            self.go_on(cell)

    def _ends(self, cell: int) -> None:
        self._through.add(cell)
        self.through(self.plan.members)
