"""Simulate voting in virtual time, running thousands of reproducible steps in seconds.

Learners have small weights and a quadratic loss, but rounds, evidence and assignment use the
production code. Message delays are random, so each seed gives a different arrival order. Learners
may crash after any message or become unresponsive.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from benchmarks.simulators.byzantine import (
    HonestWorker,
    WorkerBehaviour,
    WorkerResponse,
    WorkerTask,
)
from learners.reducers import mean
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.votes.ballots import Ballot
from workflow.votes.evidence import Evidence
from workflow.votes.manifest import Manifest, MicroBatchSpec, assign_step, step_key
from workflow.votes.placements import Placement, Redrawn
from workflow.votes.poll import Verdict
from workflow.votes.redundancy import Always, Redundancy
from workflow.votes.rounds import VotingRound

COMPUTES_S = 1.0  # virtual seconds, on average, for a gradient
SENDS_S = 0.1  # mean virtual seconds per message
NOTICED_S = 0.5  # delay until a crash is detected


class VirtualClock:
    """An event queue in virtual time. Simultaneous events run in insertion order."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def after(self, delay_s: float, event: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._events, (self.now_s + delay_s, self._count, event))

    def turn(self) -> None:
        """Advance to the next event and run it."""
        self.now_s, _, event = heapq.heappop(self._events)
        event()


@dataclass(frozen=True, kw_only=True)
class StepFaults:
    """The faults to inject into one step.

    Attributes:
        dies_after: Number of messages that each named worker sends before it crashes.
        frozen: Workers that never respond.
    """

    dies_after: Mapping[str, int] = field(default_factory=dict)
    frozen: Collection[str] = ()


class SimulatedExchange:
    """Simulate the messages of one voting round."""

    def __init__(
        self,
        polls: VotingRound,
        *,
        gradient: Callable[[int], Array],
        conduct: Mapping[str, WorkerBehaviour],
        faults: StepFaults,
        deadline_s: float,
        rng: np.random.Generator,
    ) -> None:
        self.round, self.clock = polls, VirtualClock()
        self.payloads: dict[int, Array] = {}
        self.sent = 0  # gradients delivered
        self._gradient, self._conduct, self._rng = gradient, conduct, rng
        self._frozen, self._deadline_s = faults.frozen, deadline_s
        self._lives = dict(faults.dies_after)  # messages left
        self._allies = frozenset(n for n, c in conduct.items() if not isinstance(c, HonestWorker))
        self._responses: dict[tuple[str, int], WorkerResponse] = {}
        self._right: dict[int, tuple[Array, str]] = {}  # micro-batch -> (gradient, digest)

    def run(self) -> list[Verdict]:
        """Run until every micro-batch has a verdict."""
        self._wait()
        while True:
            for name, part in self.round.tasks():
                self._send(name, partial(self._vote, name, part), COMPUTES_S)
            for name, part in self.round.fetches():
                self._send(name, partial(self._deliver, name, part), SENDS_S)
            if self.round.done():
                return self.round.verdicts()
            self.clock.turn()

    def lied(self, verdicts: Sequence[Verdict]) -> set[tuple[str, int]]:
        """Return (learner, micro-batch) for every vote for an incorrect gradient."""
        return {
            (name, verdict.part)
            for verdict in verdicts
            for name, digest in verdict.votes.items()
            if digest != self._right[verdict.part][1]
        }

    def _wait(self) -> None:
        def passed() -> None:
            self.round.give_up()
            self._wait()

        self.clock.after(self._deadline_s, passed)

    def _send(self, name: str, message: Callable[[], None], takes_s: float) -> None:
        """Schedule a learner's message unless the learner is unresponsive or has crashed."""
        if name in self._frozen:
            return
        left = self._lives.get(name)
        if left == 0:
            self.clock.after(NOTICED_S, partial(self.round.lose, name))
            return
        if left is not None:
            self._lives[name] = left - 1
        self.clock.after(takes_s * (0.5 + self._rng.random()), message)

    def _vote(self, name: str, part: int) -> None:
        if part not in self._right:
            values = self._gradient(part)
            self._right[part] = values, digest_of({"values": values})
        values, digest = self._right[part]
        manifest = self.round.manifest
        task = WorkerTask(learner=name, part=part, manifest=manifest, allies=self._allies)
        response = self._responses[name, part] = self._conduct[name](values, task)
        for vote in response.votes:
            ballot = Ballot(
                learner=name,
                step=manifest.step,
                part=part,
                weights=manifest.weights,
                data=manifest.parts[part].data,
                environment=manifest.environment,
                digest=digest if vote is values else digest_of({"values": vote}),
                finite=bool(np.isfinite(vote).all()),
            )
            self.round.add_ballot(ballot)

    def _deliver(self, name: str, part: int) -> None:
        payload = self._responses[name, part].payload
        if payload is None:
            self._lives[name] = 0
            self.round.lose(name)
            return
        self.sent += 1
        right = digest_of({"values": payload}) == self.round.polls[part].votes.get(name)
        if right:
            self.payloads[part] = payload
        self.round.delivered(name, part, right=right)


class SimulatedRun:
    """Simulate training with voting: assignment, rounds, evidence and weight updates."""

    def __init__(
        self,
        conduct: Mapping[str, WorkerBehaviour],
        *,
        seed: int,
        parts: int,
        evidence: Evidence,
        placement: Placement | None = None,
        redundancy: Redundancy | None = None,
        rule: Rule = mean,
        size: int = 8,
        deadline_s: float = 10.0,
        settle: bool = False,
    ) -> None:
        self.conduct, self.evidence = dict(conduct), evidence
        self.step = 0
        self.weights: Array = np.zeros(size, dtype=np.float32)
        self._seed, self._parts, self._rule = seed, parts, rule
        self._placement = placement or Redrawn()
        self._redundancy = redundancy or Always()
        self._deadline_s, self._settle = deadline_s, settle

    def take(self, faults: StepFaults | None = None, *, order: int = 0) -> dict[str, Any]:
        """Run one step and return its outcome; `order` seeds the message arrival order."""
        manifest = self._assign()
        used = [name for name in self.conduct if name not in self.evidence.excluded]
        exchange = SimulatedExchange(
            VotingRound(manifest, used, max_byzantine=self.evidence.left() if self._settle else 0),
            gradient=self._gradient,
            conduct=self.conduct,
            faults=faults or StepFaults(),
            deadline_s=self._deadline_s,
            rng=np.random.default_rng([self._seed, self.step, order]),
        )
        verdicts = exchange.run()
        excluded = self.evidence.take(manifest, verdicts, exchange.round.probation_ballots.values())
        if exchange.payloads:
            gradients = np.stack([exchange.payloads[part] for part in sorted(exchange.payloads)])
            self.weights = self.weights - np.float32(0.1) * self._rule(gradients)
        self.step += 1
        return {
            "manifest": manifest,
            "verdicts": verdicts,
            "excluded": excluded,
            "took_s": exchange.clock.now_s,
            "sent": exchange.sent,
            "lied": exchange.lied(verdicts),
        }

    def digest(self) -> str:
        """Return the digest of the weights."""
        return digest_of({"weights": self.weights})

    def _assign(self) -> Manifest:
        weights = self.digest()
        key = step_key(self._seed, self.step, weights)
        probation = self.evidence.probation(self.step)
        return assign_step(
            self.step,
            seed=self._seed,
            weights=weights,
            environment="virtual",
            parts=[MicroBatchSpec(data=f"{self.step}/{part}") for part in range(self._parts)],
            copies=self._redundancy.copies(self._parts, self.evidence, step=self.step, key=key),
            learners=[n for n in self.conduct if n not in self.evidence.excluded or n in probation],
            placement=self._placement,
            probation=probation,
        )

    def _gradient(self, part: int) -> Array:
        """Return the gradient of |weights - target|^2 / 2 for this micro-batch's target."""
        target = np.random.default_rng([self._seed, self.step, part]).standard_normal(
            len(self.weights), dtype=np.float32
        )
        return np.asarray(self.weights - 1 - target)
