"""Keep the text that an earlier release passed to a model where Billow now reads None or a boolean.

The weights were trained with that text, which may have switched an option on.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

WORDS = ("none", "true", "false", "yes", "no", "on", "off")


class StoredText(str):
    """Text that reaches a plug-in as it is."""

    __slots__ = ()


def keep_stored_text(values: Any, stored: Any) -> None:
    """Mark in place the words in nested specs that stored specs have under the same key."""
    known = {(name, parent[key]) for name, parent, key in _words(stored)}
    for name, parent, key in _words(values):
        if (name, parent[key]) in known:
            parent[key] = StoredText(parent[key])


def _words(value: Any, name: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield the key that each word is under, its mapping or list, and its place in that."""
    if not isinstance(value, dict | list):
        return
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        own = key if isinstance(key, str) else name
        if isinstance(item, str) and item.lower() in WORDS:
            yield own, value, key
        yield from _words(item, own)
