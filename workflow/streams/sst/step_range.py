"""What a `Writer` has been given, which it keeps in `NAME.steps` beside its stream.

The range of steps tells a restart of the simulation from a new one. The numbers of outputs tell a
run how many it has not received, also if they died with the simulation or its helper process.
The pace tells it what the simulation costs.
"""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import dropwhile
from pathlib import Path
from typing import Any, NamedTuple

from workflow.streams.sst.contact import contact_name
from workflow.streams.sst.routes import NUMBER, PORT, integer_attributes
from workflow.system.output_timer import Pace, pace_fields

SUFFIX = ".steps"
VERSION = 4  # the first had no "outputs", the second no pace, and the third only a part of it
OPENINGS = 16  # of the stream, whose outputs the file lists


class Bookmark(NamedTuple):
    """How far a reader has come in the outputs of a `Writer`.

    Attributes:
        opening: The `opening_of` its contact. Each one counts its outputs from 0.
        next: The number of the output to go on with.
        boxes: Of an output.
    """

    opening: str
    next: int
    boxes: int = 1

    def wanted_of(self, opening: str) -> int:
        """Return the number to ask this opening or a later one for."""
        return self.next if opening == self.opening else 0

    def outputs_since(self, openings: Mapping[str, int], *, but: str = "") -> int | None:
        """Count the later outputs in `StepRange.openings`, without those of one opening.

        Returns None if they no longer reach back to this bookmark.
        """
        later = dict(dropwhile(lambda item: item[0] != self.opening, openings.items()))
        if not later:
            return None
        later[self.opening] = max(0, later[self.opening] - self.next)
        return sum(outputs for opening, outputs in later.items() if opening != but)


class StepRange:
    """The first and last step of a stream's simulation across its jobs, and this job's outputs.

    `pace` returns that of this job. No error of the file system is raised.
    """

    def __init__(self, stream: Path | str, pace: Callable[[], Pace | None] = lambda: None) -> None:
        self._pace = pace
        self.file = Path(contact_name(stream) + SUFFIX)
        self._range: dict[str, int] = {}  # the "first" and the "last" step
        self._outputs: dict[str, int] | None = None  # by opening; None until the file is taken over
        self._descriptor: int | None = None
        self._size = 0
        self._close: Callable[[], object] = lambda: None

    def begin(self, step: int) -> bool:
        """Note the first step of this job, and return whether it continues the last simulation.

        A restart repeats the steps since its restart file. If such files are written regularly,
        the newest one lies in the later half of the range.
        """
        earlier = self._stored()
        self._range = {"first": step, "last": step}
        with suppress(KeyError, TypeError):
            if step > (earlier["first"] + earlier["last"]) / 2:
                self._range["first"] = earlier["first"]
                return True
        return False

    def extend(self, step: int) -> None:
        self._range["last"] = step

    def count(self, contact: str, outputs: int) -> None:
        """Note how many outputs the stream of a contact has been given so far."""
        if self._outputs is None:
            stored = self._stored()
            self._range = {key: stored[key] for key in ("first", "last") if key in stored}
            self._outputs = self.openings()
        self._outputs[opening_of(contact)] = outputs
        if len(self._outputs) > OPENINGS:
            del self._outputs[next(iter(self._outputs))]

    def save(self) -> None:
        """Overwrite the open file, which costs a metadata server nothing."""
        pace = pace_fields(self._pace())
        text = json.dumps(
            {"version": VERSION, **self._range, "outputs": self._outputs or {}, **pace}
        )
        with suppress(OSError):
            if self._descriptor is None:
                self._descriptor = os.open(self.file, os.O_WRONLY | os.O_CREAT, 0o666)
                self._close = finalizer = weakref.finalize(self, os.close, self._descriptor)
                finalizer.atexit = False  # an exit handler may still write
                self._size = os.fstat(self._descriptor).st_size
            self._size = max(self._size, len(text))
            os.pwrite(self._descriptor, text.ljust(self._size).encode(), 0)

    def close(self) -> None:
        """Close the file until the next `save`, so that other hosts see its content."""
        self._descriptor = None
        with suppress(OSError):
            self._close()

    def _stored(self) -> dict[str, Any]:
        with suppress(OSError, ValueError, TypeError):
            return dict(json.loads(self.file.read_bytes()))
        return {}

    def openings(self) -> dict[str, int]:
        """Read how many outputs the latest openings of the stream were given, oldest first."""
        with suppress(KeyError, AttributeError, TypeError, ValueError):
            return {name: int(count) for name, count in self._stored()["outputs"].items()}
        return {}

    def outputs_given(self, contact: str) -> int:
        """Read that for the stream of a contact; 0 if it is unknown."""
        return self.openings().get(opening_of(contact), 0)

    def stored_pace(self, since_s: float = 0.0) -> Pace | None:
        """Read the simulation's pace, unless the file was last written before a `time.time`."""
        with suppress(OSError, ValueError, AttributeError):
            if self.file.stat().st_mtime >= since_s:
                return Pace.from_stored(json.loads(self.file.read_bytes()))
        return None


@lru_cache(maxsize=OPENINGS)
def opening_of(contact: str) -> str:
    """Name a contact by its port and ID, which give no access to the stream."""
    attributes = integer_attributes(contact)
    return f"{attributes.get(PORT)}-{attributes.get(NUMBER)}"
