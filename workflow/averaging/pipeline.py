"""Schedules and routes of pipeline stages, and what the driver and the stages tell each other.

Actor `learner-N` holds stage N % stages of pipeline N // stages. Micro-batch P of a step is slot
P // pipelines of pipeline P % pipelines.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from workflow.errors import BillowError

INLINE, TCP = "inline", "tcp"  # how stages are connected


class NonFinite(BillowError):
    """A loss or gradient is not finite. The arguments are the step and its bad micro-batches."""

    def __str__(self) -> str:
        return f"a loss or gradient of step {self.args[0]} is not finite"


@dataclass(frozen=True, kw_only=True)
class Split:
    """How a model is divided.

    Attributes:
        layers: The first layer of each stage but the first.
        owners: The stage of each parameter and buffer.
        parameters: The number of parameter values in each stage.
        heads: With local losses, the shapes of their weights by stage.
    """

    layers: Sequence[str]
    owners: Mapping[str, int]
    parameters: Sequence[int]
    heads: Mapping[int, Sequence[tuple[int, ...]]] = field(default_factory=dict)


class Action(NamedTuple):
    """One entry of a stage's schedule."""

    kind: Literal["forward", "buffers", "backward", "update"]
    step: int
    slot: int = 0
    age: int = 0  # use the weights of so many steps before the block


@dataclass(frozen=True, kw_only=True)
class StageBlock:
    """Consecutive steps that the stages run without the driver.

    Attributes:
        steps: The micro-batches of each step; none if it is skipped.
        parts: The number of micro-batches in a complete step.
        routes: The rank that computes each stage of each pipeline, as [stage][pipeline].
        schedule: "sync", "stale" or "greedy".
        density: Fraction of each activation to send.
    """

    steps: Mapping[int, Sequence[int]]
    parts: int
    routes: Sequence[Sequence[int]]
    schedule: str
    density: float = 1.0

    @property
    def slots(self) -> int:
        """Micro-batches per pipeline and step."""
        return math.ceil(self.parts / len(self.routes[0]))

    def lead(self, stage: int) -> int:
        """Return by how many micro-batches a stage's forward passes precede its backward passes."""
        return 0 if self.schedule == "greedy" else len(self.routes) - 1 - stage

    def staleness(self, stage: int) -> int:
        """Return the most updates between the two passes of a micro-batch."""
        return math.ceil(self.lead(stage) / self.slots) if self.schedule == "stale" else 0

    def actions(self, stage: int) -> Iterator[Action]:
        """Alternate forward and backward passes (1F1B). Only "stale" continues across updates."""
        lead = self.lead(stage)
        stale = self.schedule == "stale"
        for steps in [[*self.steps]] if stale else [[step] for step in self.steps]:
            work = [(step, slot) for step in steps for slot in range(self.slots)]
            for n in range(len(work) + lead):
                if n < len(work):
                    age = max(0, math.ceil((lead - n) / self.slots)) if stale else 0
                    yield Action("forward", *work[n], age)
                    if work[n][1] == self.slots - 1:  # buffers need not wait, so are never stale
                        yield Action("buffers", work[n][0])
                if n >= lead:
                    step, slot = work[n - lead]
                    yield Action("backward", step, slot)
                    if slot == self.slots - 1:
                        yield Action("update", step)


@dataclass(kw_only=True)
class StageReport:
    """One actor's result of a block.

    Attributes:
        losses: In the last stage, the loss terms by (step, micro-batch).
        updates: The gradient norm, learning rate and seconds since the block began, by step.
        sent_bytes: Of tensors, by purpose: "forward", "backward" or "averaging".
        memory_bytes: Peak of weights, optimizer state, gradients and activations together,
            without temporary copies.
        activation_bytes: Peak of the activations that are held for backward passes.
        deferred: Micro-batches whose weight gradients were deferred.
        in_bubbles: How many of them were computed while waiting for a message.
        idle_s: Time spent waiting.
        overhead_s: Time spent copying and hashing the state.
        weights: Their digest, if the stage has replicas.
    """

    losses: dict[tuple[int, int], dict[str, float]] = field(default_factory=dict)
    updates: dict[int, tuple[float, float | None, float]] = field(default_factory=dict)
    sent_bytes: Counter[str] = field(default_factory=Counter)
    memory_bytes: int = 0
    activation_bytes: int = 0
    deferred: int = 0
    in_bubbles: int = 0
    idle_s: float = 0.0
    overhead_s: float = 0.0
    weights: str = ""


def route(actors: Sequence[int], stages: int, pipelines: int) -> list[list[int]] | None:
    """Give the work of absent actors to the least busy peers that hold the same stage.

    Args:
        actors: The numbers of the available actors, by rank.
        stages: Stages per pipeline.
        pipelines: Number of pipelines.

    Returns:
        The rank for each [stage][pipeline], or None if a stage has no actor.
    """
    routes = []
    for stage in range(stages):
        ranks = {n // stages: rank for rank, n in enumerate(actors) if n % stages == stage}
        if not (peers := [*ranks.values()]):
            return None
        absent = [i for i in range(pipelines) if i not in ranks]
        ranks |= {i: peers[n % len(peers)] for n, i in enumerate(absent)}
        routes.append([ranks[i] for i in range(pipelines)])
    return routes
