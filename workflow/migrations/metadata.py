"""The metadata of a checkpoint, and the header of an export.

Up to format 13, the fixed settings had a number, `rules`, for the behaviour with which a run began.
What it says about the stored data becomes explicit settings. In all else, a resumed run follows the
present rules.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from workflow.migrations.contracts import current_contract
from workflow.migrations.names import current_keys, current_specs

RECENT = 10  # the size of the recent buffer before it grew with the outputs
FLOOR = "transforms.normaliser.floor"
FORMER_DEFAULTS = (  # field values that give the behaviour from before the field existed
    ("keep_statistics", False),
    ("by", "uniform"),
    ("outlier", None),
    ("float64", True),
)


def current_metadata(
    stored: Mapping[str, Any], read_windows: Callable[[], Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the content of a checkpoint.json in the present format.

    Args:
        stored: The content of the file.
        read_windows: Returns the "about" of the checkpoint's time windows, or {}.
    """
    facts = dict(stored)
    if "kept" not in facts:
        return facts
    version = facts.get("format", 1)
    facts["kept"] = current_specs(facts["kept"])
    if version < 14:
        _make_rules_explicit(facts["kept"])
    if version < 9:
        described = facts.pop("time_windows", None) or _description_in(read_windows())
        facts["contract"] = current_contract(described)
    if version < 15:
        _declare_prescribed(facts["kept"].get("transforms.chain", ()), facts)
    return facts


def current_header(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the "about" of an export in the present format."""
    about: dict[str, Any] = current_specs(stored)
    if about.get("layout"):
        about["layout"].setdefault("ascending", False)
    _declare_prescribed(about.get("transforms", ()), about)
    return about


def current_normaliser(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored normaliser with the fields that it has gained since."""
    return {"raw": [], "fixed": {}, "scaling": {}, **spec}


def former_defaults(was: Mapping[str, Any], now: Mapping[str, Any]) -> set[str]:
    """Return the dotted settings that differ from a checkpoint's only because it is older."""
    added = now.keys() - was.keys()
    keys = {key for key in added if (key.rpartition(".")[2], now[key]) in FORMER_DEFAULTS}
    if (was.get(FLOOR), now.get(FLOOR)) == (1e-30, 1e-150):
        keys.add(FLOOR)
    return keys


def _make_rules_explicit(kept: dict[str, Any]) -> None:
    rules = kept.pop("rules", 1)
    if "replay" in kept:
        kept["replay"] = current_keys(kept["replay"], "replay")
        if rules < 3:
            kept["replay"]["recent"] = kept["replay"].get("recent") or RECENT
    if rules < 2:
        kept["validation.own_scale"] = False
        kept["validation.strided"] = True
    if kept.get("source.layout"):
        kept["source.layout"].setdefault("ascending", False)


def _declare_prescribed(chain: Sequence[dict[str, Any]], facts: Mapping[str, Any]) -> None:
    """Up to format 14, a model got its target's positions and numbers without a declaration."""
    stages = {spec["use"].partition(":")[2]: spec for spec in chain if _is_built_in(spec)}
    if "NextStep" not in stages or "prescribed_mesh" in stages["NextStep"]:
        return
    stages["NextStep"]["prescribed_mesh"] = "Graph" in stages
    contract = facts.get("contract") or {}
    names = contract.get("parameters", [])
    if set(names) & set(contract.get("varying", ())) and "Parameters" in stages:
        stages["Parameters"]["names"] = stages["Parameters"].get("names") or names


def _is_built_in(spec: Mapping[str, Any]) -> bool:
    return str(spec["use"]).startswith("transforms.")


def _description_in(windows: Mapping[str, Any]) -> dict[str, Any]:
    return {"period": windows.get("inferred", {}).get("period"), "source": windows.get("source")}
