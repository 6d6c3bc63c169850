"""The note beside a stream, which tells the simulation whether to wait for a run."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from workflow.streams.sst.contact import contact_name
from workflow.system.files import replacing
from workflow.system.processes import is_alive, machine_id

SUFFIX = ".run"
VERSION = 2  # the first had no "runs"


@dataclass(frozen=True, kw_only=True)
class ExpectedRun:
    """A run to wait for: a clause that says `why`, and its `process_identity` until it stops."""

    why: str
    process: Mapping[str, Any] | None = None

    def is_running(self) -> bool:
        """A run on another machine is assumed to be."""
        if self.process is None:
            return False
        is_local = self.process.get("machine") == machine_id()
        return not is_local or is_alive(self.process.get("pid", 0), self.process.get("born"))


@dataclass(frozen=True, kw_only=True)
class RunNotice:
    """Whether a run that is not connected `returns`, a clause that says `why`, and which `runs`."""

    returns: bool
    why: str
    runs: Mapping[str, ExpectedRun] = field(default_factory=dict)  # by folder

    @classmethod
    def expecting(cls, runs: Mapping[str, ExpectedRun]) -> RunNotice:
        return cls(returns=True, why=", and ".join(run.why for run in runs.values()), runs=runs)

    def has_running_run(self) -> bool:
        return any(run.is_running() for run in self.runs.values())


FIRST_RUN = RunNotice(returns=True, why="no run has connected yet")  # void after the first reader


class RunStatusFile:
    """The latest `RunNotice` for a stream. No error of the file system is raised."""

    def __init__(self, stream: Path | str) -> None:
        self.file = Path(contact_name(stream) + SUFFIX)

    def read(self) -> RunNotice | None:
        try:
            facts = json.loads(self.file.read_bytes())
            runs = {
                folder: ExpectedRun(why=run["why"], process=dict(run["process"] or {}) or None)
                for folder, run in facts.get("runs", {}).items()
            }
            return RunNotice(returns=facts["returns"] is True, why=str(facts["why"]), runs=runs)
        except OSError, ValueError, KeyError, TypeError, AttributeError:
            return None

    def write(self, notice: RunNotice) -> None:
        """Replace the note, or else delete it: that needs no space, and holds up no simulation."""
        try:
            with replacing(self.file) as new:
                new.write_text(json.dumps({"version": VERSION, **asdict(notice)}) + "\n")
        except OSError:
            self.remove()

    def remove(self) -> None:
        with suppress(OSError):
            self.file.unlink()

    def can_change(self) -> bool:
        """Return whether a run could still replace or delete the note."""
        return os.access(self.file.parent, os.W_OK)
