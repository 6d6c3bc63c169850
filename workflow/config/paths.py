"""Find and resolve the file paths in a config.

Path fields of plug-ins are recognised by name. Inspecting their types would import every plug-in,
and with them torch, in each process that reads the config.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workflow.config.yaml import join
from workflow.data.plugins import expand_path
from workflow.errors import ConfigError
from workflow.streams.files.engines import (
    ENDINGS,
)
from workflow.streams.files.series import series_exists

PATH_WORDS = ("path", "file", "filename", "dir", "directory", "folder")
_PLUGIN_KEY = re.compile(rf"(^|[._])({'|'.join(PATH_WORDS)})s?(\.\d+)?$")
_NESTED = re.compile(r"^validation\.data(\.\d+)?\.(?=source\.)")  # a config within the config
_SOURCE_KEY = re.compile(
    r"source\.(contact|producer\.path|secondary_streams\.([^.]+|.+\.contact))"
    r"|source\.ensemble\.files(\.\d+){1,2}"
    r"|validation\.data(\.\d+)?"
)


@dataclass(frozen=True)
class PathField:
    """The location of a path in nested config values."""

    key: str  # dotted
    parent: Any
    index: Any

    @property
    def value(self) -> str:
        return str(self.parent[self.index])

    @property
    def is_source(self) -> bool:
        """Whether the path names a stream or recording that the run reads."""
        key = _NESTED.sub("", self.key)
        return bool(_SOURCE_KEY.fullmatch(key)) or key == f"source.secondary_streams.{self.index}"

    def set(self, value: str) -> None:
        self.parent[self.index] = value


def path_fields(values: Any, section: str = "", *, in_plugin: bool = False) -> Iterator[PathField]:
    """Yield every path in config values with current keys."""
    in_plugin = in_plugin or (isinstance(values, dict) and "use" in values)
    for index, item in values.items() if isinstance(values, dict) else enumerate(values):
        field = PathField(join(section, index), values, index)
        if field.key.endswith("source.secondary_streams") and values.get("ensemble") is not None:
            continue  # they are in each member's folder
        is_path = field.is_source or field.key == "diagnosis.model"
        is_path = is_path or bool(in_plugin and _PLUGIN_KEY.search(field.key))
        if isinstance(item, dict | list):
            yield from path_fields(item, field.key, in_plugin=in_plugin)
        elif is_path and isinstance(item, str) and item:
            yield field


def resolve_path(field: PathField, config_folder: Path | None) -> str:
    """Expand `~` and variables, then search the current folder and the config's folder.

    Returns:
        The absolute path if it was found, otherwise the expanded text.

    Raises:
        ConfigError: A variable is not set, or the operating system rejects the path.
    """
    try:
        folders = [Path.cwd(), *([config_folder] if config_folder else [])]
        text = field.value
        if text.startswith("~") or not any(_exists(folder / text) for folder in folders):
            text = expand_path(text)
        if os.path.isabs(text):
            _exists(Path(text))  # report a path that cannot be examined now, with its key
            return text
        found = [folder / text for folder in folders if _exists(folder / text)]
        if not found and field.is_source and not Path(text).parent.is_dir():
            # The contact file of a live stream appears only when the simulation starts.
            found = [folder / text for folder in folders if (folder / text).parent.is_dir()]
    except (OSError, UnicodeError) as e:
        raise ConfigError(f"the path cannot be used: {getattr(e, 'strerror', e)}.") from e
    return str(found[0]) if found else text


def _exists(path: Path) -> bool:
    """Check for a file, a series matching a %T pattern, or an SST contact file."""
    return any(series_exists(path, engine) for engine in ENDINGS) or os.path.exists(f"{path}.sst")
