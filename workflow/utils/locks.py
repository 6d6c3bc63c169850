"""Short critical sections between processes, also on file systems that refuse `flock`."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

STALE_S = 10.0  # a marker that is unchanged for this long belongs to a dead process


@contextmanager
def exclusive(descriptor: int, marker: Path) -> Iterator[None]:
    """Lock an open file or, where that is unsupported, hold the folder `marker` instead."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        locked = True
    except OSError:
        _create_marker(marker)
        locked = False
    try:
        yield
    finally:
        if locked:
            fcntl.flock(descriptor, fcntl.LOCK_UN)
        else:
            with suppress(FileNotFoundError):
                marker.rmdir()


def _create_marker(marker: Path) -> None:
    seen, since = 0, time.monotonic()
    while True:
        with suppress(FileExistsError):
            marker.mkdir()
            return
        with suppress(FileNotFoundError):
            if (created := marker.stat().st_mtime_ns) != seen:
                seen, since = created, time.monotonic()
            elif time.monotonic() - since > STALE_S:
                marker.rmdir()
        time.sleep(0.01)
