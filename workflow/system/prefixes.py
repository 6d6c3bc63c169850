"""Put several groups of named arrays into one flat mapping."""

from __future__ import annotations

from collections.abc import Mapping


def with_prefixes[Group: (str, int), Value](
    groups: Mapping[Group, Mapping[str, Value]],
) -> dict[str, Value]:
    """Return the arrays of all groups, each named "group/array"."""
    return {
        f"{group}/{name}": array
        for group, arrays in groups.items()
        for name, array in arrays.items()
    }


def under[Value](prefix: str, arrays: Mapping[str, Value]) -> dict[str, Value]:
    """Return the arrays whose keys start with `prefix`, without it."""
    return {n.removeprefix(prefix): a for n, a in arrays.items() if n.startswith(prefix)}
