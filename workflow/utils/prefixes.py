"""Put several groups of named arrays into one flat mapping."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

Group = TypeVar("Group", str, int)
Value = TypeVar("Value")


def with_prefixes(groups: Mapping[Group, Mapping[str, Value]]) -> dict[str, Value]:
    """Return the arrays of all groups, each named "group/array"."""
    return {
        f"{group}/{name}": array
        for group, arrays in groups.items()
        for name, array in arrays.items()
    }
