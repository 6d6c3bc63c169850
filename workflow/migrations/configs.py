"""The config.yaml of a run folder."""

from __future__ import annotations

from typing import Any

from workflow.migrations.names import current_keys, current_path, current_specs

MAX_TIMEOUT_S = 1e9  # earlier releases accepted infinite ones
BUILT_IN_REDUCERS = (  # values of `reducer.use` whose work is now done without one
    "learners.reducers.averager:",
    "learners.reducers.compression:",
    "learners.reducers.checked:",
    "learners.reducers.replica:",
    "learners.reducers.stepping:",
    "learners.reducers.optimizer_shard:",
)
BY_PATH = (  # plug-ins that may be given as a path alone
    ("transforms", "assignment"),
    ("replay", "keep"),
    ("replay", "draw"),
    ("replay", "evict"),
    ("reducer", "averaging"),
)


def current_config(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the values of a stored config in the present format."""
    values: dict[str, Any] = current_specs(current_keys(stored))
    for name, key in BY_PATH:
        section = _section(values, name)
        if isinstance(section.get(key), str):
            section[key] = current_path(section[key])
    reducer = _section(values, "reducer")
    if str(reducer.get("use")).startswith(BUILT_IN_REDUCERS):
        reducer["use"] = None
    _cap_timeouts(values)
    return values


def _section(values: dict[str, Any], name: str) -> dict[str, Any]:
    section = values.get(name)
    return section if isinstance(section, dict) else {}


def _cap_timeouts(values: dict[str, Any]) -> None:
    for name in ("source", "stream", "transforms", "learners", "reducer"):
        if section := _section(values, name):
            _cap_timeouts(section)
    for key, value in values.items():
        if str(key).endswith("_s") and isinstance(value, float):
            values[key] = min(value, MAX_TIMEOUT_S)
