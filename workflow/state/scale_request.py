"""The files through which `billow scale` asks a run for another number of learners."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from workflow.errors import ConfigError

RANGE, REQUEST = "journal/learners.range", "journal/learners.request"


@dataclass(frozen=True, kw_only=True)
class LearnerRange:
    """The numbers of learners that a run supports, and why. `count` is the configured one."""

    count: int
    least: int
    most: int
    why: str = ""

    def publish(self, folder: Path) -> None:
        """Write the range for `request_learners`, and withdraw a request for another config."""
        with suppress(OSError):  # the journal reports a full disk
            if self.requested(folder) is None:
                (folder / REQUEST).unlink(missing_ok=True)
            (folder / RANGE).write_text(json.dumps(asdict(self)))

    def requested(self, folder: Path) -> int | None:
        """Return the requested number, unless it was meant for another config."""
        with suppress(OSError, ValueError, TypeError):
            wanted, count = json.loads((folder / REQUEST).read_text())
            if count == self.count and self.least <= wanted <= self.most:
                return int(wanted)
        return None


def request_learners(folder: Path, learners: int) -> LearnerRange:
    """Leave a request and return the run's range. Raise ConfigError if it is outside of that."""
    try:
        allowed = LearnerRange(**json.loads((folder / RANGE).read_text()))
    except (OSError, ValueError, TypeError) as e:
        raise ConfigError(f"The run in {folder} has not started its learners yet.") from e
    if not allowed.least <= learners <= allowed.most:
        span = " to ".join(map(str, sorted({allowed.least, allowed.most})))
        raise ConfigError(f"--learners: this run needs {span} learners. {allowed.why}".strip())
    try:
        (folder / REQUEST).write_text(json.dumps([learners, allowed.count]))
    except OSError as e:
        raise ConfigError(f"Cannot write to the run folder {folder}: {e}.") from e
    return allowed
