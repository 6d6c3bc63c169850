"""The built-in networks, if a run was given one as an object and has pickled it."""

from __future__ import annotations

from typing import Any

ADDED: dict[str, dict[str, Any]] = {
    "UNet": {"periodic": False, "_mixed_edges": []},
    "GraphNetwork": {"_dimensions": None, "_pooled": False},
}


def current_module(name: str, state: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a network of this class, with the attributes that it has gained since."""
    return ADDED[name] | state
