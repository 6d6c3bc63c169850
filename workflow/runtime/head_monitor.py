"""Whether the head of a Ray cluster is there. Without it no node can be started or replaced.

Ray itself waits a minute for a head that is gone, and then ends the driver in the middle of
whatever it does. A run that notices before has the time to say why it ends.
"""

from __future__ import annotations

import socket
import threading

EVERY_S = 1.0  # between two looks
OWN_MISSES = 5  # looks in vain after which one that the run started itself is dead
SHARED_MISSES = 45  # a cluster's may come back: its service can be set up to outlive its process


class HeadMonitor:
    """Looks, in a thread of its own, whether the head's service takes connections."""

    def __init__(self, address: str, *, own: bool) -> None:
        host, _, port = address.rpartition(":")
        self.address, self._place = address, (host.strip("[]"), int(port))
        self._most = OWN_MISSES if own else SHARED_MISSES
        self._met = False  # one that never took a connection of ours tells nothing
        self._misses, self._over = 0, threading.Event()
        threading.Thread(target=self._watch, name="head", daemon=True).start()

    @property
    def lost(self) -> bool:
        """Whether it has not been there for some time."""
        return self._misses >= self._most

    def close(self) -> None:
        """Look no more."""
        self._over.set()

    def _watch(self) -> None:
        while not self._over.wait(EVERY_S):
            try:
                socket.create_connection(self._place, timeout=EVERY_S).close()
                self._met, self._misses = True, 0
            except OSError:
                self._misses += self._met
