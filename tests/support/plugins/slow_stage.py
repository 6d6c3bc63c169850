"""A stage of a chain that takes its time."""

import time
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Slow:
    seconds: float  # for each box

    def needs(self):
        return ()

    def makes(self):
        return {}

    def apply(self, frame, rng):
        time.sleep(self.seconds)
        return frame
