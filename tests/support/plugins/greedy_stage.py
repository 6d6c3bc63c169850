"""A stage of a chain that once takes far more memory than it should."""

import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np


@dataclass(frozen=True, kw_only=True)
class Greedy:
    most_mb: int
    mark: str  # a file that says it has been done

    def needs(self):
        return ()

    def makes(self):
        return {}

    def apply(self, frame, rng):
        if frame.iteration > 0 and not Path(self.mark).exists():
            Path(self.mark).touch()
            held = []
            for _ in range(self.most_mb // 50):
                held.append(np.ones(50 * 2**17))  # touched, so that it is really there
                time.sleep(0.01)
        return frame
