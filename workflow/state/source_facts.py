"""What a trained model assumes about its source, besides its transforms."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from workflow.errors import CheckpointError
from workflow.state.checkpoint import decode_json, read_checkpoint, read_resume_state


def source_facts(checkpoint: Path) -> dict[str, Any]:
    """Return JSON values: the run's "tiles" and its inferred output "period", or None for each.

    The period is [iterations, seconds].
    """
    tiles = read_checkpoint(checkpoint)[2]["kept"].get("source.tiles")
    try:
        windows = read_resume_state(checkpoint).arrays.get("windows/about")
    except CheckpointError:  # it has only weights
        windows = None
    period = None if windows is None else decode_json(windows)["inferred"]["period"]
    return {"tiles": tiles, "period": period}
