"""The steps that a simulation has written, by which its restart is told from a new simulation."""

from __future__ import annotations

import json
import math
import time
from contextlib import suppress
from pathlib import Path

from workflow.streams.sst.contact import contact_name
from workflow.utils.files import replacing

SUFFIX = ".steps"
VERSION = 1
SAVE_S = 10.0  # between updates of the file


class StepRange:
    """The first and last step of a stream's simulation, across its jobs, in `NAME.steps`.

    No error of the file system is raised.
    """

    def __init__(self, stream: Path | str) -> None:
        self.file = Path(contact_name(stream) + SUFFIX)
        self._first = self._last = 0
        self._saved_at = -math.inf

    def begin(self, step: int) -> bool:
        """Note the first step of this job, and return whether it continues the last simulation.

        A restart repeats the steps since its restart file. If such files are written regularly,
        the newest one lies in the later half of the range.
        """
        self._first = self._last = step
        with suppress(OSError, ValueError, KeyError, TypeError):
            earlier = json.loads(self.file.read_bytes())
            if step > (earlier["first"] + earlier["last"]) / 2:
                self._first = earlier["first"]
                return True
        return False

    def extend(self, step: int) -> None:
        self._last = step
        if time.monotonic() > self._saved_at + SAVE_S:
            self.save()

    def save(self) -> None:
        self._saved_at = time.monotonic()
        facts = {"version": VERSION, "first": self._first, "last": self._last}
        with suppress(OSError), replacing(self.file) as new:
            new.write_text(json.dumps(facts) + "\n")
