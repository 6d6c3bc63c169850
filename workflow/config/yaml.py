"""Convert YAML text and Python mappings to plain config values of bounded size.

PyYAML parses the syntax. The values are constructed here, because its YAML 1.1 rules misread what
people type: 0200 as octal, 1:30 as 90, 2026-01-01 as a date and 1e4 as text.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import yaml
from pydantic import BaseModel

from workflow.config.objects import advice_for, as_use, is_code, plugin_values
from workflow.data.plugins import NUMBER, parse_number, shorten, show
from workflow.data.saved_objects import is_module
from workflow.errors import ConfigError

MAX_FILE_BYTES = 2**20
MAX_DEPTH = 32
MAX_VALUES = 50_000  # after expanding YAML aliases
MAX_KEY_LENGTH = 256
TEXT_KEYS = ("name", "species", "contact", "path")  # their values are never numbers or booleans

_TAG = "tag:yaml.org,2002:"
_TOO_DEEP = f"values are nested more than {MAX_DEPTH} levels deep, or contain themselves."
_TOO_MANY = f"the config has more than {MAX_VALUES:,} values, counting each use of a YAML alias."
# In the indentation, or beside the colon of a key. Values and comments may contain one.
_ODD_SPACE = re.compile(r"^[ -]*(\w+(?=.:)|\w+:)?[\xa0\u2007\u202f]", re.MULTILINE)
_TOO_LARGE = f"the config is larger than the limit of {MAX_FILE_BYTES // 2**20} MiB."


class _Budget:
    """Enforces the size limits while a tree of values is traversed."""

    def __init__(self) -> None:
        self._values = self._characters = 0

    def spend(self, value: object, depth: int) -> None:
        self._values += 1
        self._characters += len(value) if isinstance(value, str) else 0
        if depth > MAX_DEPTH:
            raise ConfigError(_TOO_DEEP)
        if self._values > MAX_VALUES:
            raise ConfigError(_TOO_MANY)
        if self._characters > MAX_FILE_BYTES:
            raise ConfigError(_TOO_LARGE)


class _Loader(yaml.SafeLoader):
    """Reads one document, recording the line of every dotted key."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.lines: dict[str, int] = {}
        self.current_line = 1
        self._depth = 0
        self._parsed, self._expanded = _Budget(), _Budget()

    def compose_node(self, parent: Any, index: Any) -> Any:
        self.current_line = self.line + 1
        self._parsed.spend(None, self._depth)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def value(self, node: yaml.Node, path: str, depth: int) -> Any:
        self.current_line = node.start_mark.line + 1
        self._expanded.spend(node.value, depth)
        kind = node.tag.removeprefix(_TAG)
        if isinstance(node, yaml.MappingNode) and kind == "map":
            return self._mapping(node, path, depth)
        if isinstance(node, yaml.SequenceNode) and kind == "seq":
            for i, item in enumerate(node.value):
                self.lines[join(path, i)] = item.start_mark.line + 1
            return [self.value(item, join(path, i), depth + 1) for i, item in enumerate(node.value)]
        if isinstance(node, yaml.ScalarNode):
            is_text = path.rpartition(".")[2] in TEXT_KEYS
            if kind == "null":
                return None
            if kind == "bool" and not is_text:
                return self.bool_values.get(node.value.lower(), node.value)
            if kind in ("int", "float") and not is_text:
                return parse_number(node.value)
            if kind in ("str", "bool", "int", "float", "timestamp", "value"):
                return node.value
        raise ConfigError(f"not valid YAML for a config: the tag {show(kind)} is not supported.")

    def _mapping(self, node: yaml.MappingNode, path: str, depth: int) -> dict[Any, Any]:
        merged: dict[Any, Any] = {}
        own: dict[Any, Any] = {}
        lines: dict[str, int] = {}
        for key_node, item in node.value:
            if key_node.tag == _TAG + "merge":
                for base in item.value if isinstance(item, yaml.SequenceNode) else [item]:
                    values = self.value(base, path, depth + 1)
                    if not isinstance(values, dict):
                        raise ConfigError("'<<' must refer to a mapping or a list of mappings.")
                    merged = values | merged
                continue
            self.current_line = key_node.start_mark.line + 1
            self._expanded.spend(key_node.value, depth)
            key = _checked_key(key_node.value)
            if key_node.tag in (_TAG + "int", _TAG + "float"):
                key = parse_number(key)
            inner = join(path, key)
            if inner in lines:
                raise ConfigError(f"{show(inner)} is given twice (first on line {lines[inner]}).")
            lines[inner] = self.current_line
            own[key] = self.value(item, inner, depth + 1)
        self.lines |= lines
        return merged | own


class _Dumper(yaml.SafeDumper):
    """Quotes every string that either `_Loader` or PyYAML would read as another type."""


for _class in (_Loader, _Dumper):
    _class.add_implicit_resolver(_TAG + "float", NUMBER, list("+-.0123456789"))


def _checked_key(key: Any) -> Any:
    if not isinstance(key, str | int | float) or len(str(key)) > MAX_KEY_LENGTH:
        raise ConfigError(f"a key must be a name of at most {MAX_KEY_LENGTH} characters.")
    return key


def join(section: str, key: object) -> str:
    """Return the dotted path of a key in a section."""
    return f"{section}.{key}" if section else str(key)


def read_text(path: Path) -> str:
    """Read a config file in UTF-8, UTF-16 or UTF-32, or raise ConfigError."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as e:
        raise ConfigError(
            f"{shorten(str(path))}: cannot read the config: {getattr(e, 'strerror', e)}. "
            "Give the path of a YAML file."
        ) from e
    if len(data) > MAX_FILE_BYTES:
        raise ConfigError(f"{path}: {_TOO_LARGE}")
    try:
        return data.decode(json.detect_encoding(data))  # YAML has the same rule
    except UnicodeDecodeError as e:
        line = data.count(b"\n", 0, e.start) + 1
        raise ConfigError(
            f"{path}, line {line}: cannot read the config: invalid {e.encoding.upper()} text. "
            "Save the file as UTF-8."
        ) from e


def load_yaml(text: str, source: str, *, key: str = "") -> tuple[Any, dict[str, int]]:
    """Parse YAML into plain values that share no lists or mappings.

    Args:
        text: One YAML document.
        source: File name or other label for error messages.
        key: For an override, the dotted key that the text is the value of.

    Returns:
        The values, and the line number of each dotted key.

    Raises:
        ConfigError: The syntax is invalid or a size limit is exceeded.
    """

    def error(line: int, message: str) -> ConfigError:
        return ConfigError(f"{source}: {message}" if key else f"{source}, line {line}: {message}")

    if len(text) > MAX_FILE_BYTES:
        raise ConfigError(f"{source}: {_TOO_LARGE}")
    if odd := _ODD_SPACE.search(text):
        line = text.count("\n", 0, odd.end()) + 1
        raise error(line, "contains a no-break space, as copied text can; use ordinary spaces.")
    try:
        # PyYAML rejects trailing tabs, which are valid YAML and invisible in an editor.
        loader = _Loader("\n".join(line.rstrip(" \t\r") for line in text.split("\n")))
        node = loader.get_single_node()
        depth = len(key.split(".")) if key else 0
        return (None if node is None else loader.value(node, key, depth)), loader.lines
    except ConfigError as e:
        raise error(loader.current_line, str(e)) from None
    except yaml.MarkedYAMLError as e:
        line = e.problem_mark.line if e.problem_mark else 0
        raise error(line + 1, _syntax_problem(e, "".join(text.splitlines()[line:][:1]))) from e
    except (yaml.YAMLError, ValueError, OverflowError) as e:  # control character, invalid escape
        raise ConfigError(f"{source}: not valid YAML: {shorten(str(e).splitlines()[0])}.") from e


def _syntax_problem(error: yaml.MarkedYAMLError, line: str) -> str:
    if "'\\t'" in str(error.problem):
        leading = line.lstrip(" ").startswith("\t")
        return f"{'begins with' if leading else 'contains'} a tab; use spaces."
    problem = str(error.problem)
    if error.context and error.context_mark:
        problem = f"{error.context} (line {error.context_mark.line + 1}), {problem}"
    hint = " Put quotes around a value that contains ${...}." if "${" in line else ""
    return f"not valid YAML: {shorten(problem)}.{hint}"


def dump_yaml(values: Mapping[str, Any]) -> str:
    """Return ASCII YAML that both `load_yaml` and PyYAML read back unchanged."""
    return yaml.dump(values, Dumper=_Dumper, sort_keys=False)


def plain_copy(values: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a Python mapping into plain values, applying the same limits as to a file.

    Paths and dates become strings, tuples and arrays become lists, and plug-in dataclasses,
    classes, functions and modules become `use:` mappings. Any other object raises ConfigError.
    """
    budget = _Budget()

    def copy(value: Any, path: str, depth: int) -> Any:
        budget.spend(value, depth)
        value = _builtin(value)
        if is_code(value):
            value = as_use(value, shorten(path))
        if isinstance(value, Mapping) and is_code(value.get("use")):
            rest = {key: item for key, item in value.items() if key != "use"}
            value = as_use(value["use"], shorten(join(path, "use"))) | rest
        if isinstance(value, Mapping):
            pairs = ((_checked_key(copy(k, path, depth)), v) for k, v in value.items())
            return {k: copy(v, join(path, k), depth + 1) for k, v in pairs}
        if isinstance(value, list | tuple | range | np.ndarray):
            return [copy(item, join(path, i), depth + 1) for i, item in enumerate(value)]
        if isinstance(value, int) and value.bit_length() > 1024:
            raise ConfigError(f"{shorten(path)}: the number is too large.")
        if value is None or isinstance(value, str | int | float):
            return value
        raise ConfigError(
            f"{shorten(path)}: a config cannot contain a value of type {type(value).__name__}. "
            + advice_for(value)
        )

    return dict(copy(values, "", 0))


def _builtin(value: Any) -> Any:
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, datetime.date):
        return value.isoformat()
    if isinstance(value, np.generic | np.ndarray) and value.ndim == 0:
        return value.item()
    if isinstance(value, BaseModel):
        return value.model_dump(exclude_unset=True)
    if dataclasses.is_dataclass(value) and not (isinstance(value, type) or is_module(value)):
        return plugin_values(value)
    return value
