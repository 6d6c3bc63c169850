"""What the journal of a run says of its training steps: enough to take them again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from workflow.state.journal import Event, read_journal


@dataclass(frozen=True)
class StepLog:
    """By training step. With votes the names in `updates` are those of parts."""

    parts: Mapping[int, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    updates: dict[int, Event] = field(default_factory=dict)
    digests: dict[int, str] = field(default_factory=dict)  # of the weights after the step
    rewound: set[int] = field(default_factory=set)  # before these steps all weights had been lost
    deals: dict[int, Event] = field(default_factory=dict)  # with votes: who was dealt what

    def dealt(self, step: int) -> dict[str, int]:
        """The part of each learner whose offer came."""
        heard = self.updates[step]["heard"] if step in self.updates else ()
        return {name: self.parts[step][name] for name in sorted(heard) if name in self.parts[step]}

    def expected(self, step: int) -> list[str]:
        """All that had been dealt a part."""
        return sorted({*self.updates[step]["heard"], *self.updates[step]["missing"]})


def read_step_log(folder: Path) -> StepLog:
    """Of a run folder. All learners that hold the weights have one digest; the last told counts."""
    past = StepLog()
    for event in read_journal(folder):
        step: Any = event.get("step")
        match event["event"]:
            case "learner/loss":
                past.parts[step][event.get("instead_of") or event["learner"]] = event["part"]
            case "reduce/update":
                past.updates[step] = event
            case "weights/digest":
                past.digests[step] = event["value"]
            case "learner/rewound":
                past.rewound.add(event["was"])
            case "vote/deal":
                past.deals[step] = event
    return past
