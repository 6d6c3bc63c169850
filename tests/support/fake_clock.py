"""A clock for tests of timeouts, so that they neither wait nor depend on the machine's load."""

import sys
import time


class FakeClock:
    """Stands in for the `time` module. Time passes only in `sleep`."""

    def __init__(self, now_s=0.0):
        self._now_s = now_s

    def monotonic(self):
        return self._now_s

    def sleep(self, seconds):
        self._now_s += seconds

    def install(self, monkeypatch, *classes):
        """Replace `time` in the modules that define these classes."""
        for cls in classes:
            monkeypatch.setattr(sys.modules[cls.__module__], "time", self)
        return self


class ShiftedClock(FakeClock):
    """Runs at the speed of the real clock, ahead of it by the given number of seconds."""

    def monotonic(self):
        return time.monotonic() + super().monotonic()
