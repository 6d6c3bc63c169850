"""The steps since the last checkpoint, kept so that they can be taken again."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from workflow.data.types import Array
from workflow.state.ledger import Ledger
from workflow.training.replay.shard_work import PreparedStep, SampleUse

MIN_STEP_BYTES = 2**14  # charged for a step's references and manifests


@dataclass(slots=True, kw_only=True)
class StepRecord:
    """What one step added to the ledger and the counters."""

    step: int
    skipped: bool
    unprotected: bool = False
    use: SampleUse = field(default_factory=SampleUse)
    moments_before: Mapping[str, Array] = field(default_factory=dict)


class StepHistory:
    """Records steps until a checkpoint covers them.

    Args:
        ledger: The run's ledger.
        budget_bytes: For micro-batches. Beyond it, none are kept until the next checkpoint.
    """

    def __init__(self, ledger: Ledger, *, budget_bytes: float) -> None:
        self._ledger = ledger
        self._budget_bytes = budget_bytes
        self._records: deque[StepRecord] = deque()
        self._batches: dict[int, PreparedStep] = {}

    def add(self, record: StepRecord, prepared: PreparedStep, *, step_bytes: int) -> None:
        """Record a finished step."""
        self._records.append(record)
        if len(self._records) <= self.capacity(step_bytes):
            self._batches[record.step] = prepared
        else:
            self._batches.clear()

    def capacity(self, step_bytes: int) -> int:
        """Return the number of steps whose micro-batches can be kept."""
        return int(self._budget_bytes / max(step_bytes, MIN_STEP_BYTES))

    def forget(self, *, before: int) -> None:
        """Drop the steps that a checkpoint covers."""
        while self._records and self._records[0].step < before:
            self._batches.pop(self._records.popleft().step, None)

    def undo(self, *, since: int) -> tuple[list[PreparedStep], list[StepRecord]]:
        """Remove steps from the ledger. Return them, and their records."""
        self.forget(before=since)
        steps = [
            self._batches.get(r.step) or PreparedStep(step=r.step, moments_before=r.moments_before)
            for r in self._records
        ]
        records = [*self._records]
        for record in records:
            use = record.use
            self._ledger.withdraw(use.first_used, drawn=use.drawn, replayed=use.replayed)
        self._records.clear()
        self._batches.clear()
        return steps, records
