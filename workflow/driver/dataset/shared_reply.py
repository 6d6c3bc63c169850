"""Give all ranks the same reply, although the run goes on between their requests."""

from __future__ import annotations

import threading
from collections.abc import Callable


class SharedReply[T]:
    """Keeps the newest reply until every rank has received it.

    Ranks that train in lockstep rely on this. With different validation samples, they would call
    a sharded model unequally often and hang. With different states, a distributed checkpoint would
    mix their entries.
    """

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._lock = threading.Lock()
        self._position: object = None
        self._unread: dict[int, T] = {}  # by rank

    def get(self, rank: int, position: object, compute: Callable[[], T]) -> T:
        """Return what another rank received at the same `position`, or else `compute()`."""
        with self._lock:
            if position != self._position or rank not in self._unread:
                self._unread = dict.fromkeys(range(self._ranks), compute())
                self._position = position
            return self._unread.pop(rank)
