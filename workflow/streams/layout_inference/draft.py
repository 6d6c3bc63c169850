"""A layout while it is being inferred."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from workflow.streams.layout_inference.listing import NUMBER
from workflow.streams.layouts.npy_store import ONLY_ARRAY
from workflow.streams.layouts.spec import PLACEHOLDER
from workflow.streams.openpmd.schema import OFF_GRID

# Reasons why a layout or a config does not use an array.
COORDINATE = "a coordinate"
BY_NAME = "bookkeeping, by its name"
CONSTANT = "the same in all outputs read"


@dataclass
class Draft:
    """The keys of `source.layout`, in whose names `NUMBER` still stands for the `placeholder`.

    Attributes:
        notes: Assumptions that the user should check.
        order_note: The one of them on whether the outputs are a time series or steady designs.
        reasons: Why arrays were left out, where there is more to say than that they were.
        prescribed: For `transforms.graph:Graph`.
        targets: The records and parameters that are the results of steady designs.
        cases: The runs of a steady solver, of which only the last outputs count.
        tentative: The parameters that stay only if they differ between simulations.
        declared: The parameters and fields that the file itself calls inputs of its simulations.
    """

    keys: dict[str, Any] = field(default_factory=dict)
    placeholder: str = "step"
    notes: list[str] = field(default_factory=list)
    order_note: str = ""
    reasons: dict[str, str] = field(default_factory=dict)
    prescribed: dict[str, list[str]] = field(default_factory=dict)
    targets: list[str] = field(default_factory=list)
    cases: list[Path] = field(default_factory=list)
    tentative: set[str] = field(default_factory=set)
    declared: set[str] = field(default_factory=set)

    def note_order(self, note: str) -> None:
        self.order_note = note
        self.notes.append(note)

    def arrays(self) -> set[str]:
        """Return the names of the arrays that the `keys` refer to."""
        return set(_texts(self.keys))

    def section(self, *path: str) -> dict[str, Any]:
        """Return a nested mapping of `keys`, creating it if needed."""
        found = self.keys
        for key in path:
            found = found.setdefault(key, {})
        return found


def declare(
    section: dict[str, Any], array: str, axes: Sequence[str], name: str = "", **options: Any
) -> str:
    """Add an array to a section under a record name that is still free there; return that."""
    parts = PLACEHOLDER.sub("", array.replace(NUMBER, "")).split("/")
    parts = [clean for part in parts if (clean := re.sub(r"[^\w.+-]", "_", part).strip("_.-"))]
    name = name or (parts[-1] if parts else ONLY_ARRAY)
    if _is_taken(section, name):
        name = "_".join(parts) or name
    while _is_taken(section, name) or name in OFF_GRID:
        name += "_"
    section[name] = {"array": array, "axes": list(axes), **{k: v for k, v in options.items() if v}}
    return name


def _is_taken(section: dict[str, Any], name: str) -> bool:
    """A record also collides with the components of another, as velocity with velocity/x."""
    record = name.partition("/")[0]
    return name in section or record in section or any(k.startswith(f"{name}/") for k in section)


def _texts(value: Any) -> list[str]:
    """Return the names of the arrays that a part of a layout refers to."""
    if isinstance(value, dict):
        return [text for key, inner in value.items() if key != "axes" for text in _texts(inner)]
    if isinstance(value, list):
        return [text for inner in value for text in _texts(inner)]
    return [value] if isinstance(value, str) else []
