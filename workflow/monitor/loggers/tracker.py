"""What the built-in loggers have in common."""

from __future__ import annotations

import re
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

from workflow.errors import ConfigError
from workflow.system.install import install_command

MAX_NAME_BYTES = 180  # trackers make file names from names


@dataclass(kw_only=True)
class Tracker:
    """A built-in logger. Its library is imported only in the logger's process.

    Attributes:
        every: Log the training loss of every n-th step. Every validation is logged.
    """

    LIBRARY: ClassVar[str]  # also the name of the extra

    every: int = 1

    # These are no settings. The caller sets the first two, and `start` the others.
    run_folder = Path()
    event_time = 0.0  # the Unix time of what is being logged
    location = ""  # a URL or a command that shows the tracked run
    is_empty = False  # whether the tracked run is known to lack all earlier steps

    def __post_init__(self) -> None:
        if find_spec(self.LIBRARY) is None:
            command = install_command(self.LIBRARY)
            raise ConfigError(f"{self.LIBRARY} is not installed. Run: {command}")
        if self.every < 1:
            raise ConfigError(f"every must be at least 1 (got {self.every}).")

    def _time(self) -> float:
        return self.event_time or time.time()

    def _default_name(self, config: Mapping[str, Any]) -> str:
        return self.run_folder.name if config["name"] == "run" else str(config["name"])


def safe_name(name: str) -> str:
    """Return a name that is also a plain relative path. A checksum keeps changed names distinct."""
    parts = re.sub(r"[^\w.\-/ ]", "_", name).split("/")
    safe = "/".join(part if part.strip(".") else "_" for part in parts)
    safe = safe.encode()[:MAX_NAME_BYTES].decode(errors="ignore")
    return safe if safe == name else f"{safe}-{zlib.crc32(ascii(name).encode()):08x}"
