"""What a trained model assumes about its source, besides its transforms."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workflow.contract.description import KEY, DataContract
from workflow.contract.extremes import Extremes
from workflow.errors import CheckpointError
from workflow.state.checkpoint import decode_json, read_metadata, read_samples
from workflow.types import Array

WINDOWS = "time_windows"  # key of checkpoint.json in formats 7 and 8: their "period" and "source"


def source_facts(checkpoint: Path) -> dict[str, Any]:
    """Return the entries of an export's header on the run's tiles, layout and contract."""
    facts = read_metadata(checkpoint)
    if not facts.keys() & {KEY, WINDOWS}:
        facts[WINDOWS] = _from_resume_state(checkpoint)
    settings = {name: facts["kept"].get(f"source.{name}") for name in ("tiles", "layout")}
    return settings | stored_contract(facts).to_header()


def stored_contract(facts: Mapping[str, Any]) -> DataContract:
    """Return the contract in a checkpoint's metadata."""
    return DataContract.from_stored(facts.get(WINDOWS) or facts)


def layout_overrides(facts: Mapping[str, Any]) -> list[str]:
    """Return the overrides that read a source as a checkpoint of an earlier release did."""
    layout = facts["kept"].get("source.layout")
    return ["source.layout.ascending=false"] if layout and "ascending" not in layout else []


def resume_arrays(checkpoint: Path) -> Mapping[str, Array]:
    """Return those of a checkpoint, or none if only its weights are intact."""
    try:
        return read_samples(checkpoint)
    except CheckpointError:
        return {}


def stored_extremes(arrays: Mapping[str, Array]) -> Extremes:
    """Return those that the run's time windows have seen, as far as `resume_arrays` has them."""
    return dict(_windows_state(arrays).get("ranges", {}))


def _from_resume_state(checkpoint: Path) -> dict[str, Any]:
    about = _windows_state(resume_arrays(checkpoint))
    return {"period": about.get("inferred", {}).get("period"), "source": about.get("source")}


def _windows_state(arrays: Mapping[str, Array]) -> Mapping[str, Any]:
    windows = arrays.get("windows/about")
    return {} if windows is None else decode_json(windows)
