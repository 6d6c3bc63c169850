"""Up to checkpoint format 14, only a run's summary had the verdict on its weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def verdict_in_summary(summary: Mapping[str, Any], facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the verdict, in version 1, on the checkpoint with this metadata.

    The scores were those of the final weights, and the rollouts those of the best ones.
    """
    final = summary.get("training_steps")
    best = (summary.get("best") or {}).get("step", final)
    validation = summary.get("validation") or {}
    doubt = "between" if validation.get("between_training_outputs") else ""
    doubt = "trained" if validation.get("in_training_data") else doubt
    scores = [summary.get("baselines"), *summary.get("other_scores", ())]
    held_out = [{**one, "doubt": doubt} for one in scores if one and "iterations" not in one]
    rollout = summary.get("rollout")
    if rollout and doubt:
        rollout = {**rollout, "beats": None, "recovers": None, "doubt": doubt}
    return {
        "version": 1,
        "scores": held_out if facts["step"] == final else [],
        "rollout": rollout if facts["step"] == best else None,
        "diverged": False,
    }
