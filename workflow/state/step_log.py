"""Extract from a run's journal the information needed to replay its training steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from workflow.migrations.journals import went_on_after
from workflow.state.journal import Event, read_journal


@dataclass(frozen=True)
class StepLog:
    """Journal records by training step. With voting, `updates` names micro-batches."""

    parts: Mapping[int, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    updates: dict[int, Event] = field(default_factory=dict)
    digests: dict[int, str] = field(default_factory=dict)  # of the weights after the step
    rewound: set[int] = field(default_factory=set)  # steps preceded by a rollback to a checkpoint
    deals: dict[int, Event] = field(default_factory=dict)  # assignments, when voting

    def dealt(self, step: int) -> dict[str, int]:
        """Return the micro-batch index of each learner whose gradient arrived."""
        heard = self.updates[step]["heard"] if step in self.updates else ()
        return {name: self.parts[step][name] for name in sorted(heard) if name in self.parts[step]}


def read_step_log(folder: Path) -> StepLog:
    """Read a run folder's step log. Learners share one digest, so the last report is used."""
    past = StepLog()
    for event in read_journal(folder):
        step: Any = event.get("step")
        match event["event"]:
            case "learner/losses":
                past.parts[step].update(zip(event["learners"], event["parts"], strict=True))
            case "learner/loss" if "part" in event:
                past.parts[step][event.get("instead_of") or event["learner"]] = event["part"]
            case "reduce/update":
                past.updates[step] = event
            case "weights/digest":
                past.digests[step] = event["value"]
            case "learner/rewound" if went_on_after(event):
                past.rewound.add(event["was"])
            case "vote/deal":
                past.deals[step] = event
    return past
