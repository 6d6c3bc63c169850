"""Read the old spellings of config keys. Only a checkpoint's settings are still written in them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from workflow.aliases.tables.config import CONFIG_KEYS
from workflow.errors import ConfigError


def join(section: str, key: object) -> str:
    """Return the dotted path of a key in a section."""
    return f"{section}.{key}" if section else str(key)


def renamed_in(section: str) -> dict[str, str]:
    """Return {old key: current key} for a section such as "replay" or "faults.0"."""
    return CONFIG_KEYS.get(re.sub(r"\.\d+$", "", section), {})


def old_key(section: str, key: str) -> str:
    """Return the old spelling of a key, or the key itself if it has none."""
    return next((old for old, new in renamed_in(section).items() if new == key), key)


def current_path(path: str) -> str:
    """Return the current spelling of a dotted path."""
    return Spellings().translate_path(path)


def with_current_keys(value: Any) -> Any:
    """Return a copy of a config's values with its keys in the current spelling.

    Raises:
        ConfigError: A mapping contains both spellings of a key.
    """
    return Spellings().translate(value)


class Spellings:
    """Translates keys to their current spelling and remembers how the user typed them."""

    def __init__(self) -> None:
        self._typed: dict[str, str] = {}  # current dotted path -> its last key as typed

    def translate_path(self, path: str) -> str:
        """Return the current spelling of a dotted path."""
        current = ""
        for key in path.split("."):
            current = join(current, renamed_in(current).get(key, key))
            self._typed[current] = key
        return current

    def translate(self, value: Any, section: str = "") -> Any:
        """Return a copy of the value of `section` with current keys.

        Raises:
            ConfigError: A mapping contains both spellings of a key.
        """
        if isinstance(value, list):
            return [self.translate(item, join(section, i)) for i, item in enumerate(value)]
        if not isinstance(value, dict):
            return value
        renamed = renamed_in(section)
        result = {}
        for key, item in value.items():
            current = renamed.get(key, key)
            path = join(section, current)
            if current in result:
                raise ConfigError(
                    f"'{self.as_typed(path)}' and '{join(self.as_typed(section), key)}' are two "
                    "spellings of the same key. Remove one of them."
                )
            self._typed[path] = str(key)
            result[current] = self.translate(item, path)
        return result

    def as_typed(self, path: str) -> str:
        """Return a current path as the user typed it."""
        section = ""
        keys = []
        for key in path.split("."):
            section = join(section, key)
            keys.append(self._typed.get(section, key))
        return ".".join(keys)

    def reword(self, message: str, section: str) -> str:
        """Respell the keys in a message about `section` as the user typed them."""

        def respell(match: re.Match[str]) -> str:
            typed = self.as_typed(join(section, match[0]))
            return ".".join(typed.split(".")[-1 - match[0].count(".") :])

        return re.sub(r"[a-z_]+(\.[a-z_]+)*", respell, message)


def translate_section(section: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of one section under current keys. The later of two spellings wins."""
    renamed = renamed_in(section)
    return {renamed.get(key, key): value for key, value in values.items()}


def add_to_schema(schema: dict[str, Any], section: str) -> None:
    """Make a section's JSON schema accept either spelling of each key, but not both."""
    for old, current in renamed_in(section).items():
        schema["properties"][old] = {**schema["properties"][current], "deprecated": True}
        rule: dict[str, Any] = {"not": {"required": [current, old]}}
        if current in schema.get("required", ()):
            schema["required"].remove(current)
            rule = {"oneOf": [{"required": [current]}, {"required": [old]}]}
        schema.setdefault("allOf", []).append(rule)
