"""The times of a followed OpenFOAM case that `purgeWrite` has deleted before they were read."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from workflow.errors import DataError
from workflow.streams.files.libraries import CONTROL_FILE

PURGES = re.compile(rb"(^|;)\s*purgeWrite\s+0*[1-9]", re.M)
MAX_MISSED = 100_000


class PurgedTimes:
    """Notices the missing times of a case."""

    def __init__(self, case: Path) -> None:
        self._case = case
        self._listed: set[float] = set()
        self._purges = False

    def completed(self, times: Sequence[float], after: float) -> list[float]:
        """Return the later times, and those that were deleted before they could be listed."""
        self._purges |= bool(self._listed - {*times})
        self._listed = {*times}
        with suppress(OSError):
            self._purges |= bool(PURGES.search((self._case / CONTROL_FILE).read_bytes()))
        later = [time for time in times if time > after]
        if not self._purges or len(times) < 2 or not later:
            return later
        interval = times[-1] - times[-2]
        completed: list[float] = []
        for time in later:
            count = min(round((time - after) / interval), MAX_MISSED) if after > -math.inf else 1
            completed += np.linspace(after, time, count + 1)[1:-1].tolist() if count > 1 else []
            completed.append(after := time)
        return completed

    def require(self, time: float) -> None:
        """Raise DataError, always with the same text, if a time has no folder."""
        for folder in (*self._case.glob("[-0-9]*"), *self._case.glob("processor0/[-0-9]*")):
            with suppress(ValueError):
                if math.isclose(float(folder.name), time):
                    return
        raise DataError(
            f"{self._case}: purgeWrite deletes times before they are read, and these count as "
            "lost. Raise it, or lower replay.batches_per_sample."
        )
