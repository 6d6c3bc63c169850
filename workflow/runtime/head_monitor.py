"""Detect the loss of the Ray head, without which no actor can be started or replaced.

Ray waits a minute for a lost head and then terminates the driver abruptly. Detecting the loss
earlier gives the run time to report why it ends.
"""

from __future__ import annotations

import socket
import threading

EVERY_S = 1.0  # probe interval
OWN_MISSES = 5  # failed probes after which a head that the run started counts as dead
SHARED_MISSES = 45  # a cluster's head may be configured to recover, so wait longer


class HeadMonitor:
    """Checks in a background thread whether the head accepts connections."""

    def __init__(self, address: str, *, own: bool) -> None:
        host, _, port = address.rpartition(":")
        self.address, self._place = address, (host.strip("[]"), int(port))
        self._most = OWN_MISSES if own else SHARED_MISSES
        self._met = False  # failures count only after a first successful connection
        self._misses, self._over = 0, threading.Event()
        threading.Thread(target=self._watch, name="head", daemon=True).start()

    @property
    def lost(self) -> bool:
        """Whether too many consecutive probes have failed."""
        return self._misses >= self._most

    def answers(self) -> bool:
        """Return whether the head can be queried now. A query of a lost head never returns."""
        return not self._met or (not self._misses and self._probe())

    def close(self) -> None:
        """Stop probing."""
        self._over.set()

    def _watch(self) -> None:
        while not self._over.wait(EVERY_S):
            if self._probe():
                self._met, self._misses = True, 0
            else:
                self._misses += self._met

    def _probe(self) -> bool:
        try:
            socket.create_connection(self._place, timeout=EVERY_S).close()
        except OSError:
            return False
        return True
