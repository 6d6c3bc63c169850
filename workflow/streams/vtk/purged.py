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

PURGES = re.compile(rb"(^|;)\s*purgeWrite\s+0*([1-9]\d*)", re.M)
MAX_MISSED = 100_000


class PurgedTimes:
    """Notices the missing times of a case."""

    def __init__(self, case: Path) -> None:
        self._case = case
        self._listed: list[float] = []  # without the initial time, which is never deleted
        self._kept: int | None = None  # the newest so many times are not deleted, if any are

    def completed(self, times: Sequence[float], after: float) -> list[float]:
        """Return the later times, and those that were deleted before they could be listed.

        The oldest are deleted first, so none is missing between two of the later ones.
        """
        if self._kept is None and set(self._listed) - set(times):
            self._kept = max(1, len(times) - 1)
        with suppress(OSError):
            if found := PURGES.search((self._case / CONTROL_FILE).read_bytes()):
                self._kept = int(found[2])
        earlier = [time for time in self._listed if time <= after][-2:]
        later = [time for time in times if time > after]
        self._listed = sorted({*earlier, *times[1:]})
        if self._kept is None or len(later) < self._kept or after == -math.inf:
            return later
        # If the interval varies, the longer of its neighbours invents the fewest times.
        intervals = [*np.diff(earlier), *np.diff(later[:2])]
        count = min(round((later[0] - after) / max(intervals, default=math.inf)), MAX_MISSED)
        return [*np.linspace(after, later[0], count + 1)[1:-1].tolist(), *later]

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
