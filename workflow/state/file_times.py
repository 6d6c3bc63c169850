"""Draw conclusions from the times of files, which Lustre keeps only in whole seconds."""

from __future__ import annotations

import math
import time

SECOND_NS = 10**9
TICK_S = 0.05  # longer than a tick of the kernel's clock, by which every file time lags

Fingerprint = tuple[tuple[int, int], ...]  # size and modification time [ns] of some files


def rounding_s(modified_ns: int) -> float:
    """Return by how much the file system may have rounded a modification time down."""
    return 0.0 if modified_ns % SECOND_NS else 1.0


def largest_rounding_s(marks: Fingerprint) -> float:
    """Return the largest `rounding_s` of some files."""
    return max((rounding_s(modified_ns) for _, modified_ns in marks), default=0.0)


def written_by_s(modified_ns: int) -> float:
    """Return the latest Unix time that a modification time can stand for."""
    return modified_ns / SECOND_NS + rounding_s(modified_ns)


class ChangeWatch:
    """Tells whether files have to be read again.

    A second write can leave a fingerprint as it was. One is therefore trusted only after the files
    have been read at a moment when any write would have got a later time. That is judged by how
    long the fingerprint has been known, because a file server has a clock of its own.
    """

    def __init__(self) -> None:
        self._marks: Fingerprint | None = None
        self._settles_at = math.inf
        self._is_trusted = False

    def may_have_changed(self, marks: Fingerprint) -> bool:
        """Given the present fingerprint, return whether the caller must read the files now."""
        if marks != self._marks:
            self._marks = marks
            self._settles_at = time.monotonic() + largest_rounding_s(marks) + TICK_S
        elif self._is_trusted:
            return False
        self._is_trusted = time.monotonic() > self._settles_at
        return True
