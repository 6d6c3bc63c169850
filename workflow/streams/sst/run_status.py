"""The file beside a stream in which a run tells the simulation whether to wait for it."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from workflow.streams.sst.contact import contact_name
from workflow.utils.files import replacing

SUFFIX = ".run"
VERSION = 1


@dataclass(frozen=True, kw_only=True)
class RunNotice:
    """Whether a run that is not connected `returns`, and a clause that says `why`."""

    returns: bool
    why: str


class RunStatusFile:
    """The latest `RunNotice` for a stream. Errors of the file system are ignored."""

    def __init__(self, stream: Path | str) -> None:
        self.file = Path(contact_name(stream) + SUFFIX)

    def read(self) -> RunNotice | None:
        try:
            facts = json.loads(self.file.read_bytes())
            return RunNotice(returns=facts["returns"] is True, why=str(facts["why"]))
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def write(self, notice: RunNotice) -> None:
        with suppress(OSError), replacing(self.file) as new:
            new.write_text(json.dumps({"version": VERSION, **asdict(notice)}) + "\n")

    def remove(self) -> None:
        with suppress(OSError):
            self.file.unlink()
