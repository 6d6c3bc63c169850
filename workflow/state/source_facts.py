"""What a trained model assumes about its source, besides its transforms."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workflow.errors import CheckpointError
from workflow.state.checkpoint import decode_json, read_metadata, read_samples

WINDOWS = "time_windows"  # key of checkpoint.json since format 7: their "period" and "source"


def source_facts(checkpoint: Path) -> dict[str, Any]:
    """Return JSON values: the run's "tiles", "layout", output "period" and "source", or None.

    The period is [iterations, seconds]. For the source, see `workflow.windows.SourceDescription`.
    """
    facts = read_metadata(checkpoint)
    kept, windows = facts["kept"], facts.get(WINDOWS) or _from_resume_state(checkpoint)
    return {"tiles": kept.get("source.tiles"), "layout": kept.get("source.layout"), **windows}


def layout_overrides(facts: Mapping[str, Any]) -> list[str]:
    """Return the overrides that read a source as a checkpoint of an earlier release did."""
    layout = facts["kept"].get("source.layout")
    return ["source.layout.ascending=false"] if layout and "ascending" not in layout else []


def _from_resume_state(checkpoint: Path) -> dict[str, Any]:
    try:
        windows = read_samples(checkpoint).get("windows/about")
    except CheckpointError:  # only its weights are intact
        windows = None
    about = {} if windows is None else decode_json(windows)
    return {"period": about.get("inferred", {}).get("period"), "source": about.get("source")}
