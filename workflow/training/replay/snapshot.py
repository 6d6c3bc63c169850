"""The part of a checkpoint that replay supplies.

Batches are drawn far ahead of the learners, so replay reaches a checkpoint's step before they do.
It takes its snapshot then, and goes on. The batches of the following steps are therefore ready when
the learners have copied their weights, and need not be saved.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from workflow.data.types import Array
from workflow.ingest.scheduling.iteration import InFlightIteration

MAX_INSERTED = 256  # after a snapshot; fewer than the iterations that `InFlight` remembers


@dataclass(eq=False, kw_only=True)
class ReplaySnapshot:
    """Replay and the time windows at one moment, for a run that continues with `step`.

    Attributes:
        step: The first step whose micro-batches it has.
        servers: References to the replay servers' states, by their first shard.
        batches: References to the micro-batches, by "step/index".
        moments: The normalisation statistics of the step before.
        statistics: The result of `BatchStatistics.state`.
        scheduler: The result of `BatchScheduler.state`.
        ordered: See `InFlight.ordered_state`.
        restorations: How often the servers had been restored.
        inserted: The iterations that have entered replay since, without their samples.
        deferred: Their effects on the rest of the checkpoint, which wait until that is taken.
    """

    step: int
    servers: Mapping[int, Any]
    batches: Mapping[str, Any]
    moments: Mapping[str, Array]
    statistics: Mapping[str, Array]
    scheduler: Mapping[str, Any]
    ordered: Callable[[], Mapping[str, Array]]
    restorations: int
    inserted: list[InFlightIteration] = field(default_factory=list)
    deferred: list[Callable[[], object]] = field(default_factory=list)

    def note_inserted(self, iteration: InFlightIteration) -> None:
        """Record an iteration that a resumed run has to read again."""
        self.inserted.append(replace(iteration, packs=[], secondary={}, windowed=None, moves=None))
