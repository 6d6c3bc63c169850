"""What a logger's process keeps in the run folder, for the driver and for a resumed run."""

from __future__ import annotations

import json
import uuid
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple

from workflow.system.files import replacing

FOLDER = "loggers"  # in the run folder
VERSION = 2


class Entry(NamedTuple):
    """The metrics of a step at Unix time `t`, or the name and the file of an image."""

    t: float
    step: int
    metrics: dict[str, float]
    image: tuple[str, str] | None = None


@dataclass
class LoggerProgress:
    """How far a logger has come.

    Attributes:
        run_id: Names the tracked run.
        offset: Bytes of the driver's journal whose entries it has flushed, except for `unsent`.
        step: The last step in them.
        errors: Calls that raised since its process started.
        error: The first of these errors.
        unsent: The entries that it has refused so far.
        finished: Whether it has received the whole run and its summary.
        directory: The working directory of its first start, to which relative paths refer.
        location: A URL or a command that shows the tracked run.
    """

    run_id: str = field(default_factory=lambda: uuid.uuid4().hex)
    offset: int = 0
    step: int = -1
    errors: int = 0
    error: str = ""
    unsent: list[Entry] = field(default_factory=list)
    finished: bool = False
    directory: str = ""
    location: str = ""

    @classmethod
    def read(cls, file: Path) -> LoggerProgress:
        """Read a file. Without a usable one, a new tracked run gets all steps."""
        try:
            values = json.loads(file.read_bytes())
            values["unsent"] = [Entry(*entry) for entry in values.get("unsent", ())]
            return cls(**values) if values.pop("version") in (1, VERSION) else cls()
        except OSError, ValueError, TypeError, KeyError, AttributeError:
            return cls()

    def write(self, file: Path) -> None:
        """Replace a file atomically."""
        with replacing(file) as new:
            new.write_text(json.dumps({"version": VERSION, **asdict(self)}))


def tracked_runs(folder: Path) -> list[tuple[str, str]]:
    """Return the name of each logger of a run, and a URL or command that shows its tracked run."""
    return [
        (file.stem.rpartition("-")[0], location)
        for file in sorted((folder / FOLDER).glob("*.json"))
        if (location := LoggerProgress.read(file).location)
    ]
