"""Apply command-line overrides such as `learners.count=4` to config values."""

from __future__ import annotations

import re
from typing import Any

from workflow.config_aliases import Spellings
from workflow.config_yaml import MAX_DEPTH, MAX_KEY_LENGTH, load_yaml
from workflow.errors import ConfigError
from workflow.plugins import show

_PART = rf"[\w-]{{1,{MAX_KEY_LENGTH}}}"
_KEY = re.compile(rf"{_PART}(\.{_PART}){{0,{MAX_DEPTH - 1}}}")


def override(values: dict[str, Any], given: str, *, spellings: Spellings | None = None) -> str:
    """Apply one override in place, and return its dotted key in the stored spelling.

    Args:
        values: Config values with stored keys.
        given: `a.b.0.c=value` or `a.b[0].c=value`, where the value is YAML.
        spellings: Records how the keys were typed, for error messages.

    Raises:
        ConfigError: The override is malformed, or its key cannot be set.
    """
    where = f"override {show(given)}"
    typed, equals, text = str(given).partition("=")
    typed = re.sub(r"\[(\d+)\]", r".\1", typed.strip())
    if not equals or not _KEY.fullmatch(typed):
        raise ConfigError(f"{where}: expected key=value, such as learners.count=4.")
    spellings = spellings or Spellings()
    key = spellings.translate_path(typed)
    value, _ = load_yaml(text, where, key=key)
    try:
        _assign(values, key.split("."), spellings.translate(value, key))
    except ConfigError as e:
        raise ConfigError(f"{where}: {e}") from None
    return key


def _assign(parent: Any, keys: list[str], value: Any) -> None:
    index = _index(parent, keys[0])
    if len(keys) == 1:
        parent[index] = value
        return
    if isinstance(parent, dict) and parent.get(index) is None:
        parent[index] = {}
    if not isinstance(parent[index], dict | list):
        raise ConfigError(f"{show(keys[0])} is a single value and has no keys.")
    _assign(parent[index], keys[1:], value)


def _index(parent: dict[Any, Any] | list[Any], key: str) -> Any:
    if isinstance(parent, dict):
        return int(key) if key.isdecimal() and int(key) in parent else key
    if not key.isdecimal() or int(key) >= len(parent):
        raise ConfigError(f"{show(key)} is not a list index below {len(parent)}.")
    return int(key)
