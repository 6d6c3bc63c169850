"""The description of a model's data, in checkpoints and exports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def current_contract(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry "contract" of a checkpoint's metadata or of an export's header.

    It may lack the values that its release did not know. Before there were contracts, "period" and
    "source" described the fields of time windows.
    """
    if "contract" in facts:
        return dict(facts["contract"])
    source = dict(facts.get("source") or {})
    units = source.pop("components", {})
    grid = [{"axis": axis, "spacing": size} for axis, size in source.pop("spacing_m", {}).items()]
    return {
        "version": 1,
        "components": {path: {"unit": unit} for path, unit in units.items()},
        "dimensions": {path.partition("/")[0]: grid for path in units if grid},
        "step": facts.get("period"),
        **source,
    }
