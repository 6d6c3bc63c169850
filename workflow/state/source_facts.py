"""What a trained model assumes about its source, besides its transforms."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workflow.data.contract.description import DataContract
from workflow.data.contract.extremes import Extremes
from workflow.data.types import Array
from workflow.errors import CheckpointError
from workflow.state.checkpoint import read_metadata, read_samples, read_time_windows


def source_facts(checkpoint: Path) -> dict[str, Any]:
    """Return the entries of an export's header on the run's tiles, layout and contract."""
    facts = read_metadata(checkpoint)
    settings = {name: facts["kept"].get(f"source.{name}") for name in ("tiles", "layout")}
    return settings | DataContract.from_stored(facts).to_stored()


def layout_overrides(facts: Mapping[str, Any]) -> list[str]:
    """Return the overrides that read a source's cells in the order of a checkpoint."""
    layout = facts["kept"].get("source.layout")
    return ["source.layout.ascending=false"] if layout and not layout["ascending"] else []


def resume_arrays(checkpoint: Path) -> Mapping[str, Array]:
    """Return those of a checkpoint, or none if only its weights are intact."""
    try:
        return read_samples(checkpoint)
    except CheckpointError:
        return {}


def stored_extremes(checkpoint: Path) -> Extremes:
    """Return those that the run's time windows have seen, as far as they are known."""
    return dict(read_time_windows(checkpoint).get("ranges", {}))
