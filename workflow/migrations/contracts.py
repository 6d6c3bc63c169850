"""The description of a model's data, in checkpoints and exports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

ADDED = {  # to version 1
    "ranges": {},
    "edge_length": 0.0,
    "logarithmic": [],
    "region": [],
    "fixed_spacing": False,
    "date": "",
    "factors": {},
}
UNKNOWN: dict[str, Any] = {  # the values of version 1 that a release without contracts may lack
    "arrays": {},
    "directions": [],
    "frequencies": [],
    "interval": None,
    "stride": 0,
    "parameters": [],
    "varying": [],
    "masked": False,
    "fill_values": [],
}


def current_contract(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry "contract" of a checkpoint's metadata or of an export's header.

    Before there were contracts, "period" and "source" described the fields of time windows.
    """
    if "contract" in facts:
        return {**ADDED, **facts["contract"]}
    source = dict(facts.get("source") or {})
    units = source.pop("components", {})
    grid = [{"axis": axis, "spacing": size} for axis, size in source.pop("spacing_m", {}).items()]
    return {
        **ADDED,
        **UNKNOWN,
        "version": 1,
        "components": {path: {"unit": unit} for path, unit in units.items()},
        "dimensions": {path.partition("/")[0]: grid for path in units if grid},
        "step": facts.get("period"),
        **source,
    }
