"""Assign the micro-batches of a step to learners, without voting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from workflow.averaging.blocks import Contribution
from workflow.ingest import partition
from workflow.runtime.executor import actor_index
from workflow.state.step_log import StepLog
from workflow.training.replay.batch_scheduler import PreparedStep

TRIES = 4  # per micro-batch; limited because the data may be what crashes learners


@dataclass(kw_only=True)
class Dealer:
    """Deals micro-batches.

    Attributes:
        parts: Micro-batches per step.
        slots: The configured number of learners.
        quorum: Gradients required for an update.
        recompute: Whether a learner may compute the micro-batch of an absent one.
        rotate: Otherwise each learner stays with the replay shard on its node.
        mean: Whether a micro-batch must not count twice.
        past: The log of the run that is being replayed.
    """

    parts: int
    slots: int
    quorum: int
    recompute: bool
    rotate: bool
    mean: bool
    past: StepLog | None = None
    _step: int = -1  # in which the following happened
    _died: set[str] = field(default_factory=set)
    _deaths: Counter[int] = field(default_factory=Counter)  # by micro-batch
    _usual: tuple[Sequence[str], tuple[list[Contribution], list[str]]] | None = None  # by names

    def note_death(self, step: int, name: str, parts: Collection[int]) -> None:
        """Record that a learner died while it was to compute these micro-batches."""
        if step != self._step:
            self._step = step
            self._died = set()
            self._deaths = Counter()
        self._died.add(name)
        self._deaths.update(parts)

    def deal(
        self, names: Sequence[str], prepared: PreparedStep
    ) -> tuple[list[Contribution], list[str]]:
        """Return a step's gradients, given the learners by rank, and the names of missing ones."""
        retried = prepared.step == self._step
        complete = len(prepared.batches) == self.parts and self.parts <= len(names)
        if self.rotate or self.past or retried or not complete:
            return self._deal(names, prepared, retried=retried)
        # Every such step is dealt alike, which saves the driver work for each learner.
        if self._usual is None or self._usual[0] != names:
            self._usual = names, self._deal(names, prepared, retried=False)
        return self._usual[1]

    def _deal(
        self, names: Sequence[str], prepared: PreparedStep, *, retried: bool
    ) -> tuple[list[Contribution], list[str]]:
        parts = self._parts(prepared.step, names)
        dealt = {name: part for name, part in parts.items() if part in prepared.batches}

        left_out: set[str] = set()
        spared: set[str] = set()  # they died in this step, and would only delay it again
        if retried:
            left_out = {name for name, part in dealt.items() if self._deaths[part] >= TRIES}
            if not self._died.issuperset(names):
                spared = self._died
        if not self.recompute and len(dealt.keys() - left_out - spared) >= self.quorum:
            left_out |= spared & dealt.keys()

        ranks = {name: rank for rank, name in enumerate(names)}
        if self.recompute:
            ranks = {name: rank for name, rank in ranks.items() if name not in spared}
        load = {rank: int(name in dealt) for name, rank in ranks.items()}
        inputs = []
        for part, name in sorted((p, n) for n, p in dealt.items() if n not in left_out):
            if name not in ranks:  # the least busy learner computes it instead
                ranks[name] = min(load, key=load.__getitem__)
                load[ranks[name]] += 1
            inputs.append(Contribution(name, part, (ranks[name],)))
        if not self.mean:  # each learner keeps its place, and the ranks reuse their routes
            inputs.sort(key=lambda gradient: actor_index(gradient.name))
        if retried and not self.recompute:
            left_out |= self._died - {gradient.name for gradient in inputs}
        return inputs, sorted(left_out)

    def _parts(self, step: int, names: Sequence[str]) -> dict[str, int]:
        """Return the micro-batch of each learner that a gradient is credited to."""
        if self.past is not None:
            return self.past.dealt(step)
        names = sorted(names)
        if self.recompute:
            names = [f"learner-{i}" for i in range(max(self.parts, self.slots))]
        if not self.rotate and len(names) >= self.parts:
            return {name: i for i, name in enumerate(sorted(names, key=actor_index)[: self.parts])}
        places = max(self.parts, len(names)) if self.mean else self.parts
        dealt = partition.assign_micro_batches(step, names, places)
        return {name: part for name, part in dealt.items() if part < self.parts}
