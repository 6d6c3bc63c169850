"""The work of a run's rollouts, which is counted and not timed.

The same run then has the same verdict on any machine. The unit is the prediction of one cell, and
the rollouts get a share of what the training has taken in that unit.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from workflow.data.types import Sample
from workflow.data.windows.steps import INPUT, count_steps
from workflow.scoring.rollouts import prediction_work

PASSES = 3  # the work of a gradient, over that of a prediction
USUAL_PARAMETERS = 20_000  # of the network of `init`, for which a core does 2**20 in about a second


class Share(NamedTuple):
    """A `fraction` of the training's work, but at `least` and at `most` so much."""

    fraction: float
    least: float
    most: float = math.inf


PERIODIC = Share(0.02, 2**15, 2**23)
FINAL = Share(0.06, 2**22, 2**28)
LONG = Share(0.25, 2**24)  # for the first long rollout of a large grid


@dataclass(frozen=True)
class TrainingWork:
    """What a step takes in one learner, whose network has so many `parameters`."""

    batch_size: int
    history: int
    parameters: int = 0

    def allowed(self, share: Share, steps: int, sample: Sample) -> float:
        """Return a share of some training steps on samples like this one."""
        cells = math.prod(sample.arrays[INPUT].shape[1:])
        unrolled = count_steps(sample.arrays, self.history)
        trained = steps * PASSES * unrolled * prediction_work(self.batch_size, cells)
        cost = max(1.0, self.parameters / USUAL_PARAMETERS)
        least = min(share.least, max(share.least / cost, trained))  # less for a costly network
        return max(least, min(share.fraction * trained, share.most))
