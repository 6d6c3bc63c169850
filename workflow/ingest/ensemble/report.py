"""The ledger of an ensemble, by member."""

from __future__ import annotations

import logging
from collections import Counter
from pathlib import Path
from typing import Any

from workflow.config.loader import Config
from workflow.ingest.ensemble.history import read_history
from workflow.state.ledger import BoxOutcome, Ledger
from workflow.system.warning_spool import UNLISTED

log = logging.getLogger(__name__)


def ensemble_summary(config: Config, folder: Path, ledger: Ledger) -> dict[str, Any]:
    """Return the "ensemble" entry of the summary, if there is one. The ledger must be settled."""
    if config.source.ensemble is None:
        return {}
    history = read_history(folder)
    boxes = [Counter[str]() for _ in history.members]
    for key, entry in ledger.entries.items():
        if key.iteration < len(history.owners):
            boxes[history.owners[key.iteration]].update(
                ["produced", *(outcome.value for outcome, _, _ in entry.fates)]
            )
    names = ["produced", *(outcome.value for outcome in BoxOutcome)]
    members = [
        {
            "member": member.spec.index,
            "parameters": member.spec.parameters,
            "seed": member.spec.seed,
            "held_out": member.spec.held_out,
            "state": member.state if member.state in ("done", "failed") else "stopped",
            "attempts": member.attempt,
            "why": member.why,
            "outputs": member.outputs,
            "ledger": {name: counts[name] for name in names},
        }
        for member, counts in zip(history.members, boxes, strict=True)
    ]
    if failed := [member for member in history.members if member.state == "failed"]:
        indices = ", ".join(str(member.spec.index) for member in failed)
        log.warning(
            "Members that failed every attempt: %s. Last: %s",
            indices,
            failed[-1].why,
            extra=UNLISTED,
        )
    return {
        "ensemble": {
            "total": config.source.ensemble.size,
            "done": sum(member.state == "done" for member in history.members),
            "failed": len(failed),
            "retries": sum(member.attempt - 1 for member in history.members),
            "members": members,
        }
    }
