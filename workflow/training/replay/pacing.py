"""Decide how many training steps are due from the number of samples received.

    steps due = floor((samples - samples at the start) * batches_per_sample / parts)

Each sample goes to one of `parts` shards, so every shard serves `batches_per_sample` batches per
inserted sample. The rule uses only counts, which makes the order of insertions and batches
independent of timing.

If `most` exceeds `batches_per_sample`, timing does matter: while no new sample is waiting, extra
batches are drawn, up to `most` for each of the latest samples. Learners then train more on a slow
simulation, and hold up a fast one less.

With a stall budget, new samples wait for those extra batches too, but only while the budget lasts.
A fixed rate then counts as `most`, and no batch is owed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.config.loader import Config
from workflow.config.schema import ReplayRatioRange
from workflow.errors import ConfigError
from workflow.training.replay.stall_budget import StallBudget


@dataclass
class Pacing:
    """Counts samples and computes the number of training steps that are due."""

    parts: int
    batches_per_sample: float
    first_samples: int  # required in every shard before the first training step
    most: float = 0.0  # batches per sample while no sample is waiting; 0 disables this
    budget: StallBudget | None = None
    per_shard: list[int] = field(init=False)
    samples: int = 0
    extra: int = 0  # additional steps granted while the stream was lost, or taken on data now lost
    after_end: int = 0  # additional steps granted after the stream ended
    has_ended: bool = False  # those were granted, and no sample has arrived since
    _rested: int = 0  # micro-batches that were not drawn, and are not yet part of `extra`
    _more: int = 0  # steps taken while no sample was waiting
    _spare: float = 0.0  # such steps that may still be taken
    _start: float | None = None  # sample count when the first step became possible

    def __post_init__(self) -> None:
        if max(self.batches_per_sample, self.most) <= 0 or self.parts < 1:
            raise ConfigError(
                f"replay.batches_per_sample must be greater than 0 (got {self.batches_per_sample})."
            )
        self.per_shard = [0] * self.parts

    def insert(self, shards: Sequence[int]) -> None:
        """Count one new sample for each listed shard index."""
        for shard in shards:
            self.per_shard[shard] += 1
        self.samples += len(shards)
        self.has_ended = False
        if self._start is None and min(self.per_shard) >= self.first_samples:
            self._start = self.samples - 1
        if self.warm:
            further = max(0.0, self.most - self.batches_per_sample)
            new = len(shards) * further / self.parts
            # Under a budget, a whole queue of iterations may be inserted at once.
            kept = 2 * self.budget.queue * new if self.budget else 0.0
            self._spare = min(self._spare, self._spare % 1 + kept) + new

    def holds(self, waiting: int) -> bool:
        """Return whether the stall budget lets `waiting` iterations wait for extra steps."""
        return self.budget is not None and self.budget.holds(waiting, wanted=self._spare >= 1)

    def go_on(self) -> bool:
        """Grant one extra step while no new sample is waiting; return False if none is left."""
        if self._spare < 1 or self.has_ended:  # a resume may look for a new stream after the end
            return False
        self._spare -= 1
        self._more += 1
        return True

    def end(self, steps: int) -> None:
        """Grant so many steps in total after the end of the stream."""
        self.after_end = steps
        self.has_ended = True

    def shorten_end(self, steps: int, *, drawn: int) -> None:
        """Lower the steps after the end to so many, as far as they are not yet `drawn`."""
        if self.has_ended and steps < self.after_end:
            self.after_end = max(steps, self.after_end - max(0, self.owed - drawn))

    def make_up_for(self, batches: int) -> None:
        """Grant further steps for micro-batches that a step lacks, so that no sample loses any."""
        steps, self._rested = divmod(self._rested + batches, self.parts)
        self.extra += steps

    def state(self) -> dict[str, Any]:
        """Return the counters for a checkpoint."""
        names = ("per_shard", "samples", "extra", "after_end", "has_ended", "batches_per_sample")
        own = {"start": self._start, "more": self._more, "spare": self._spare}
        return {**own, **{name: getattr(self, name) for name in names}}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the counters. A changed `batches_per_sample` applies to future samples only."""
        self.per_shard = [*state["per_shard"]]
        self.samples = state["samples"]
        self.extra = state["extra"]
        self._start = state["start"]
        self.after_end = state["after_end"]
        self.has_ended = state["has_ended"]
        self._more = state["more"]
        self._spare = state["spare"]
        if self._start is not None and state["batches_per_sample"] != self.batches_per_sample:
            earlier = (self.samples - self._start) * state["batches_per_sample"]
            if self.batches_per_sample:
                self._start = self.samples - earlier / self.batches_per_sample
            else:
                self._more += int(earlier / self.parts)

    def start_again(self) -> None:
        """Keep only the count of samples. No step is due until the shards have been filled anew."""
        self.per_shard = [0] * self.parts
        self.extra = self.after_end = self._more = 0
        self.has_ended = False
        self._spare = 0.0
        self._start = None

    @property
    def warm(self) -> bool:
        return self._start is not None

    @property
    def owed(self) -> int:
        """The total number of training steps due so far."""
        return self.steps_for(self.samples, after_end=self.after_end)

    def share_left(self, step: int) -> float:
        """Return the share of the steps after the end that remain, with this one; 1 before them."""
        if not (self.has_ended and self.after_end):
            return 1.0
        return min(1.0, max(1, self.owed - step) / self.after_end)

    @property
    def skipped(self) -> int:
        """The steps that the samples so far allowed, but for which the stall budget had no time."""
        if self.budget is None or self._start is None:
            return 0
        optional = (self.samples - self._start) * (self.most - self.batches_per_sample) / self.parts
        pending = 0.0 if self.has_ended else self._spare
        return max(0, int(optional - self._more - pending))

    def steps_for(self, samples: int, *, after_end: int) -> int:
        """Return the steps due for a number of samples, including all steps that were granted."""
        if self._start is None:
            return self.extra
        new = samples - self._start
        return int(new * self.batches_per_sample / self.parts) + self.extra + after_end + self._more


def make_pacing(config: Config, *, inline: bool = False) -> Pacing:
    """Create the pacing for a config. The members of an `inline` run exist only to feed it."""
    replay = config.replay
    asked = config.replay.batches_per_sample
    least, most = (asked.min, asked.max) if isinstance(asked, ReplayRatioRange) else (asked, 0.0)
    budget = None
    is_inline_ensemble = inline and config.source.ensemble is not None
    can_wait = config.source.simulation_can_wait and not is_inline_ensemble
    if replay.stall_budget is not None and can_wait:
        budget = StallBudget(replay.stall_budget, queue=config.transforms.prefetch)
        least, most = (least, most) if most else (0.0, least)
    return Pacing(
        parts=config.parts,
        batches_per_sample=least,
        first_samples=min(max(1, replay.batch_size // 2), replay.least_recent),
        most=most,
        budget=budget,
    )


def expected_steps(config: Config, samples: int) -> int:
    """Return the steps for this many samples, if they are spread evenly over the shards."""
    pacing = make_pacing(config)
    first = config.parts * pacing.first_samples  # the sample after which every shard has enough
    if samples < first:
        return 0
    rate = pacing.batches_per_sample or pacing.most
    return int((samples - first + 1) * rate / config.parts) + config.limits.steps_after_end


def check_pacing(config: Config, samples: int) -> None:
    """Raise ConfigError if this many samples are too few for one training step."""
    if expected_steps(config, samples):
        return
    pacing = make_pacing(config)
    rate = pacing.batches_per_sample or pacing.most
    raise ConfigError(
        f"replay: the run would take no training step. The source provides at most {samples} "
        f"training samples; each of the {config.parts} shards needs {pacing.first_samples} to "
        f"start, and then serves {rate:g} batches per sample. Stream more "
        "outputs, lower replay.micro_batches or replay.batch_size, or raise "
        "replay.batches_per_sample."
    )
