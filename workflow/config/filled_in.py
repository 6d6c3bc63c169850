"""Tell the values that a run has filled into its config.yaml from those that the user gave.

A resume needs the former, such as the length of an `auto` schedule. A new run must derive them
again, because it may be longer or have other data. So the file ends with this section:

    filled_in:
      version: 1
      keys:
        learners.optimizer.lr: {given: auto, checksum: 123}
        validation.every: {checksum: 456}

A checksum shows whether the user has since edited that key. Keys that have their default and are
not listed were left out.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from workflow.errors import ConfigError

KEY, VERSION = "filled_in", 1
COMMENT = (
    "# A new run of this file derives these keys again, unless you edit them above.\n"
    "# To keep all values as they are, delete this section.\n"
)
ABSENT: Any = object()

Values = dict[str, Any]


def describe(given: BaseModel, given_values: Values, values: Values) -> Values:
    """Return the section for a run's `values`. `given_values` is the whole dump of `given`."""
    keys = {}
    for key, default in _defaults(type(given)):
        value = _get(values, key)
        was = _get(given_values, key) if _is_set(given, key) else ABSENT
        if value is ABSENT or (was is ABSENT and value == default):
            continue
        changes = [(key, was, value)] if value == default else _changes(key, was, value)
        for place, old, new in changes:
            keys[place] = ({} if old is ABSENT else {"given": old}) | {"checksum": _checksum(new)}
    return {"version": VERSION, "keys": keys}


def undo(values: Values, section: Any, schema: type[BaseModel]) -> None:
    """Change the values of a config.yaml back into those that the user gave."""
    try:
        if section["version"] != VERSION:
            raise ConfigError(f"{KEY}: this section needs a newer Billow.")
        keys = section["keys"]
        for key, default in _defaults(schema):
            if key not in keys and _get(values, key) == default:
                _set(values, key, ABSENT)
        for key, entry in keys.items():
            value = _get(values, key)
            if value is not ABSENT and _checksum(value) == entry["checksum"]:
                _set(values, key, entry.get("given", ABSENT))
    except (AttributeError, KeyError, TypeError) as e:
        raise ConfigError(f"{KEY}: this section is damaged. Delete it.") from e


def _defaults(schema: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted keys of the sections that every config has, each with its default."""
    for name, field in schema.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from _defaults(field.annotation, f"{prefix}{name}.")
        else:
            default = ABSENT if field.is_required() else to_jsonable_python(field.default)
            yield prefix + name, default


def _changes(key: str, old: Any, new: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the innermost keys that differ, so that the user can edit the others of a plug-in."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for name in new:
            yield from _changes(f"{key}.{name}", old.get(name, ABSENT), new[name])
    elif old != new:
        yield key, old, new


def _is_set(config: BaseModel, key: str) -> bool:
    name, _, rest = key.partition(".")
    return _is_set(getattr(config, name), rest) if rest else name in config.model_fields_set


def _get(values: Any, key: str) -> Any:
    with suppress(LookupError, TypeError, ValueError):
        for name in key.split("."):
            values = values[int(name) if isinstance(values, list) else name]
        return values
    return ABSENT


def _set(values: Values, key: str, value: Any) -> None:
    parents, _, name = key.rpartition(".")
    parent = _get(values, parents) if parents else values
    if value is not ABSENT:
        parent[name] = value
    elif isinstance(parent, dict):
        parent.pop(name, None)


def _checksum(value: Any) -> int:
    return zlib.crc32(json.dumps(value, sort_keys=True).encode())
